-- For wrk. Arguments: a kind of request, the number of rooms, and a seed. Each room is a partition.
-- A booking has state, and wrk has state only for each thread, so it needs a thread per connection.
local threads, rooms, kind, room, commit = {}, 1, nil, nil, nil
local function draw() return math.random(rooms) .. "/" end
local function batch(ops) return wrk.format("POST", "/batch-write", nil, "[" .. table.concat(ops, ",") .. "]") end
local function put(key) return string.format('{"table":"bookings","op":"put","key":"%s","value":{"guest":"bo"}}', key) end
local kinds = {
  page = function() return wrk.format("GET", "/bookings?limit=20&prefix=" .. draw()) end,
  count = function() return wrk.format("GET", "/bookings?count&prefix=" .. draw()) end,
  batch = function() local prefix = draw(); return batch({ put(prefix .. "000000001"), put(prefix .. "000000002") }) end,
  booking = function()
    room = room or draw()
    return commit or wrk.format("GET", "/bookings?reverse&limit=20&prefix=" .. room)
  end,
}

-- After the scan, commits the room's next slot. After a conflict, scans the same room again.
local function book(status, headers, body)
  if commit then
    commit = nil
    if status == 200 then finished, room = finished + 1, nil
    elseif status == 409 or status == 412 then conflicts = conflicts + 1 end
  elseif status == 200 then
    local slots, time = {}, nil
    for slot in body:gmatch('"key":"%d+/(%d+)"') do slots[#slots + 1] = slot end
    for name, value in pairs(headers) do time = name:lower() == "read-txclock" and value or time end
    commit = batch({
      string.format('{"table":"bookings","op":"hold","prefix":"%s","key":"%s%s","conditionTxClock":%s}', room, room, slots[20], time),
      string.format('{"table":"bookings","op":"create","key":"%s%09d","value":{"guest":"ann"}}', room, slots[1] + 1),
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
