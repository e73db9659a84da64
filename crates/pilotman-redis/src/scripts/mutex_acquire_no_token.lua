-- Does what `mutex_acquire_fast` does, for a hold that needs no token. The token is stored as 0.
if not ARGV[7] and redis.call('EXISTS', KEYS[1], KEYS[2], KEYS[5]) == 0
  and not (KEYS[6] and redis.call('HGET', KEYS[6], KEYS[1])) then
  local value = ARGV[1] .. ':0:0:' .. ARGV[2]
  redis.call('SET', KEYS[1], value, 'PX', ARGV[3])
  if KEYS[6] then
    local time = redis.call('TIME')
    redis.call('HSET', KEYS[6], KEYS[1], value .. ' ' .. time[1] .. string.sub('00000' .. time[2], -6) .. ' ' .. ARGV[3])
  end
  return '0'
end
