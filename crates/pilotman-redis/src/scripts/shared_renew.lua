-- Renews holds of reader-writer locks and semaphores, and never recreates one. KEYS has two keys per hold: its lock's
-- set of holders, then the holders' details. A client that takes notes adds NOTES and DUE; see shared_notes.lua.
-- ARGV: lease in ms, then the member (the id) of each hold
-- Returns the server's time in seconds and microseconds, then for each hold 1 (renewed) or 0 (gone).
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local lease = tonumber(ARGV[1])
local answer = {time[1], time[2]}
local ends = string.format('%.0f', now + lease)
local width = #KEYS / (#ARGV - 1)
for i = 1, #ARGV - 1 do
  local holders, details, notes, due = unpack(KEYS, width * (i - 1) + 1, width * i)
  local member = ARGV[i + 1]
  local expires_at = redis.pcall('ZSCORE', holders, member)
  if type(expires_at) == 'string' and expires_at + 0 > now then
    -- A server that is out of memory still allows PEXPIRE, and after that write it allows the script's other writes.
    for _, key in ipairs({holders, details}) do
      redis.call('PEXPIRE', key, math.max(redis.call('PTTL', key), lease))
    end
    redis.call('ZADD', holders, 'XX', ends, member)
    if notes then
      redis.call('ZADD', notes, ends, member)
      redis.call('ZADD', due, 'NX', ends, 'notes ' .. notes)
    end
    answer[i + 2] = 1
  else
    answer[i + 2] = 0
  end
end
return answer
