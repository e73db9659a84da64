-- Renews the holds on the locks in KEYS, and never recreates one.
-- ARGV: lease in ms, then the id for each key
-- Returns the server's time in seconds and microseconds, then for each key 1 (renewed), 0 (gone) or 2 (another holder).
-- For a renewed hold of a quorum, its token on this node takes the place of the 1, as a string.
local time = redis.call('TIME')
local answer = {time[1], time[2]}
for i, key in ipairs(KEYS) do
  local value = redis.pcall('GET', key)
  if not value then
    answer[i + 2] = 0
  elseif type(value) == 'string' and string.sub(value, 1, #ARGV[i + 1]) == ARGV[i + 1] then
    redis.call('PEXPIRE', key, ARGV[1])
    answer[i + 2] = string.match(value, '^pq:%x+:(%d+):') or 1
  else
    answer[i + 2] = 2
  end
end
return answer
