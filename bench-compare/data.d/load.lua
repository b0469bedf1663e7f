-- For wrk. Arguments: a kind of request, the number of keys, and a seed. The URL names the table.
local keys, airports = 1, {}
local function row(key) return wrk.path .. "/" .. key end
local function put(key, n)
  return wrk.format("PUT", row(key), nil, string.format('{"n":%d,"other":%d}', n, math.random(1e9)))
end
local kinds = {
  change = function() return put(math.random(keys), 1e9 + math.random(1e9)) end,
  keep = function() local key = math.random(keys); return put(key, key) end,
  claim = function() return put(math.random(keys), 1e9 + math.random(1e9) * 1e3 + math.random(1e3)) end,
  find = function() return wrk.format("GET", wrk.path .. "?by=n&is=" .. math.random(keys)) end,
  get = function() return wrk.format("GET", row(math.random(keys))) end,
  -- JSON of 1 to 4 KiB.
  document = function()
    local first = math.random(#airports - 20)
    local body = "[" .. table.concat(airports, ",", first, first + math.random(5, 19)) .. "]"
    return wrk.format("PUT", row(math.random(keys)), nil, body)
  end,
}

function init(args)
  keys = tonumber(args[2])
  math.randomseed(tonumber(args[3]))
  for line in io.lines(os.getenv("AIRPORTS")) do airports[#airports + 1] = line end
  make = kinds[args[1]]
end

function request() return make() end

function done(summary, latency)
  local errors = summary.errors
  print(string.format("result %d %.1f %d %d %d", summary.requests, summary.requests / summary.duration * 1e6,
    latency:percentile(50), errors.status, errors.connect + errors.read + errors.write + errors.timeout))
end
