-- Does what `mutex_acquire_fast` does, for a hold that needs no token. The token is stored as 0.
if redis.call('EXISTS', KEYS[1], KEYS[2], KEYS[5]) == 0 then
  redis.call('SET', KEYS[1], ARGV[1] .. ':0:0:' .. ARGV[2], 'PX', ARGV[3])
  return '0'
end
