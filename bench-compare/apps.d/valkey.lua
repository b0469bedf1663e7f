#!lua name=shop
redis.register_function("take", function(keys, args)
  local left = tonumber(redis.call("GET", keys[1]) or 1000000000) - args[1]
  if left < 0 then return redis.error_reply("too few left") end
  redis.call("SET", keys[1], left)
  redis.call("SET", "order:" .. redis.call("INCR", "orders"), cjson.encode({ sku = keys[1], n = args[1] }))
  return left
end)
