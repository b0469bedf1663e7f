-- For wrk. Arguments: a kind of request, the number of keys, and a seed.
local json = { ["Content-Type"] = "application/json" }
local async = { ["Content-Type"] = "application/json", Prefer = "respond-async, return=minimal" }
local keys, seed, sent = 1, "", 0
local kinds = {
  call = function() return wrk.format("POST", "/shop@order/" .. math.random(keys), json, '{"n":2}') end,
  put = function() return wrk.format("PUT", "/plain/" .. math.random(keys), json, '{"n":2}') end,
  -- The two rows that a call writes.
  batch = function()
    local sku = math.random(keys)
    sent = sent + 1
    return wrk.format("POST", "/batch-write", json, string.format(
      '[{"table":"stock","key":"%d","op":"update","value":{"left":1000000000}},' ..
      '{"table":"orders","key":"%s-%09d","op":"create","value":{"sku":"%d","n":2}}]', sku, seed, sent, sku))
  end,
  -- These two use the path of the URL.
  post = function() return wrk.format("POST", nil, json, '{"n":2}') end,
  event = function() return wrk.format("POST", nil, async, '{"n":2}') end,
}

function init(args)
  keys, seed = tonumber(args[2]), args[3]
  math.randomseed(tonumber(seed))
  make = kinds[args[1]]
end

function request() return make() end

-- wrk counts a status from 400 on as an error. None of these requests can get a redirect.
function done(summary, latency)
  local errors = summary.errors
  print(string.format("result %d %.1f %d %d %d", summary.requests, summary.requests / summary.duration * 1e6,
    latency:percentile(50), errors.status, errors.connect + errors.read + errors.write + errors.timeout))
end
