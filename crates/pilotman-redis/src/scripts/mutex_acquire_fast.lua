-- The fast path, which runs before the script's costly function definitions. It applies if the lock has no holder, no
-- note and no waiters, and `leave-free` isn't keeping the lock free, and the caller expects no queue entry. It inlines
-- `next_token`, and `take` from mutex_acquire.lua.
if not ARGV[7] and redis.call('EXISTS', KEYS[1], KEYS[2], KEYS[5]) == 0
  and not (KEYS[6] and redis.call('HGET', KEYS[6], KEYS[1])) then
  local time = redis.call('TIME')
  local now = time[1] .. string.sub('00000' .. time[2], -6)
  local token = now
  local last = redis.call('GETSET', KEYS[4], token)
  if last and (#last > #token or (#last == #token and last >= token)) then
    token = string.format('%.0f', last + 1)
    redis.call('SET', KEYS[4], token)
  end
  local value = ARGV[1] .. ':' .. token .. ':0:' .. ARGV[2]
  redis.call('SET', KEYS[1], value, 'PX', ARGV[3])
  if KEYS[6] then redis.call('HSET', KEYS[6], KEYS[1], value .. ' ' .. now .. ' ' .. ARGV[3]) end
  return token
end
