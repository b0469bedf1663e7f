-- For wrk. Arguments: a kind of request, the number of rooms, and a seed. Each room is a partition.
-- wrk has no state per connection, so each response queues its booking's next request for any
-- connection to send.
local threads, rooms, kind, queue = {}, 1, nil, {}
local function draw() return math.random(rooms) .. "/" end
local function batch(ops) return wrk.format("POST", "/batch-write", nil, "[" .. table.concat(ops, ",") .. "]") end
local function put(key) return string.format('{"table":"bookings","op":"put","key":"%s","value":{"guest":"bo"}}', key) end
local function scan(room) return wrk.format("GET", "/bookings?reverse&limit=20&prefix=" .. room) end
local kinds = {
  page = function() return wrk.format("GET", "/bookings?limit=20&prefix=" .. draw()) end,
  count = function() return wrk.format("GET", "/bookings?count&prefix=" .. draw()) end,
  batch = function() local prefix = draw(); return batch({ put(prefix .. "000000001"), put(prefix .. "000000002") }) end,
  booking = function() return table.remove(queue, 1) or scan(draw()) end,
}

-- After the scan, commits the room's next slot. After a conflict, scans the same room again.
local function book(status, headers, body)
  if status == 409 or status == 412 then
    conflicts, queue[#queue + 1] = conflicts + 1, scan(body:match('"(%d+/)'))
  elseif status == 200 and body == "" then
    finished = finished + 1
  elseif status == 200 then
    local room, newest = body:match('"key":"(%d+/)(%d+)"')
    queue[#queue + 1] = batch({
      string.format('{"table":"bookings","op":"hold","prefix":"%s","key":"%s%09d","conditionTxClock":%s}',
        room, room, newest - 19, headers["read-txclock"]),
      string.format('{"table":"bookings","op":"create","key":"%s%09d","value":{"guest":"ann"}}', room, newest + 1),
      string.format('{"table":"totals","op":"add","key":"%s","by":1}', room),
    })
  end
end

function setup(thread)
  threads[#threads + 1] = thread
  thread:set("number", #threads)
end

function init(args)
  kind, rooms, finished, conflicts = args[1], tonumber(args[2]), 0, 0
  math.randomseed(args[3] * 4096 + number)
  if kind == "booking" then response, is_booking = book, true end
end

function request() return kinds[kind]() end

function done(summary, latency)
  local errors, bookings, retried = summary.errors, 0, 0
  for _, thread in ipairs(threads) do
    bookings, retried = bookings + thread:get("finished"), retried + thread:get("conflicts")
  end
  local answers = threads[1]:get("is_booking") and bookings or summary.requests
  print(string.format("result %d %.1f %d %d %d", answers, answers / summary.duration * 1e6,
    latency:percentile(50), errors.status - retried, errors.connect + errors.read + errors.write + errors.timeout))
end
