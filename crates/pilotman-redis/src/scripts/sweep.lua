-- Cleans up what has no expiry of its own, on a server that can evict. Removes the overdue notes among some of the
-- mutexes' notes (see mutex_notes.lua), and returns the overdue entries of DUE for sweep_keys.lua.
-- KEYS: NOTES, DUE. ARGV: where to start if NOTES has too many (any number), how many to examine of each
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local cursor = redis.call('HLEN', KEYS[1]) > ARGV[2] + 0 and ARGV[1] or 0
local notes = redis.call('HSCAN', KEYS[1], cursor, 'COUNT', ARGV[2])[2]
for i = 1, #notes, 2 do
  local since, ms = string.match(notes[i + 1], ' (%d+) (%d+)$')
  if since and since / 1000 + ms < now then redis.call('HDEL', KEYS[1], notes[i]) end
end
return redis.call('ZRANGEBYSCORE', KEYS[2], '-inf', string.format('%.0f', now), 'LIMIT', 0, ARGV[2])
