-- Renews holds, and never recreates one. KEYS has three keys for each lock: readers, writer and details.
-- ARGV: lease in ms, then the member (the id) of each hold
-- Returns the server's time in seconds and microseconds, then for each hold 1 (renewed) or 0 (gone).
local time = redis.call('TIME')
local lease = tonumber(ARGV[1])
local answer = {time[1], time[2]}
for i = 1, #KEYS / 3 do
  local readers, writer, details, member = KEYS[3 * i - 2], KEYS[3 * i - 1], KEYS[3 * i], ARGV[i + 1]
  local key = writer
  local held = redis.pcall('GET', writer) == member
  if string.sub(member, 1, 1) == 'r' then
    key, held = readers, redis.pcall('SISMEMBER', readers, member) == 1
  end
  answer[i + 2] = held and 1 or 0
  for _, kept in ipairs(held and {key, details} or {}) do
    redis.call('PEXPIRE', kept, math.max(redis.call('PTTL', kept), lease))
  end
end
return answer
