-- Renews the holds on the locks in KEYS, and never recreates one. A further key is NOTES; see mutex_notes.lua.
-- ARGV: lease in ms, then the id for each key
-- Returns the server's time in seconds and microseconds, then for each key 1 (renewed), 0 (gone) or 2 (another holder).
-- For a renewed hold of a quorum, its token on this node takes the place of the 1, as a string.
local time = redis.call('TIME')
local notes_key = #KEYS == #ARGV and table.remove(KEYS)
local note_end = notes_key and ' ' .. time[1] .. string.sub('00000' .. time[2], -6) .. ' ' .. ARGV[1]
local answer = {time[1], time[2]}
for i, key in ipairs(KEYS) do
  local value = redis.pcall('GET', key)
  if not value then
    answer[i + 2] = 0
  elseif type(value) == 'string' and string.sub(value, 1, #ARGV[i + 1]) == ARGV[i + 1] then
    redis.call('PEXPIRE', key, ARGV[1])
    if notes_key then redis.call('HSET', notes_key, key, value .. note_end) end
    answer[i + 2] = string.match(value, '^pq:%x+:(%d+):') or 1
  else
    answer[i + 2] = 2
  end
end
return answer
