-- Renews holds, and never recreates one. KEYS has three keys for each lock: readers, writer and details. A client that
-- takes notes adds NOTES and DUE; see ../shared_notes.lua.
-- ARGV: lease in ms, then the member (the id) of each hold
-- Returns the server's time in seconds and microseconds, then for each hold 1 (renewed) or 0 (gone).
local time = redis.call('TIME')
local lease = tonumber(ARGV[1])
local answer = {time[1], time[2]}
local ends = string.format('%.0f', time[1] * 1000 + math.floor(time[2] / 1000) + lease)
local width = #KEYS / (#ARGV - 1)
for i = 1, #ARGV - 1 do
  local readers, writer, details, notes, due = unpack(KEYS, width * (i - 1) + 1, width * i)
  local member = ARGV[i + 1]
  local key = writer
  local held = redis.pcall('GET', writer) == member
  if string.sub(member, 1, 1) == 'r' then
    key, held = readers, redis.pcall('SISMEMBER', readers, member) == 1
  end
  answer[i + 2] = held and 1 or 0
  for _, kept in ipairs(held and {key, details} or {}) do
    redis.call('PEXPIRE', kept, math.max(redis.call('PTTL', kept), lease))
  end
  if held and notes then
    redis.call('ZADD', notes, ends, member)
    redis.call('ZADD', due, 'NX', ends, 'notes ' .. notes)
  end
end
return answer
