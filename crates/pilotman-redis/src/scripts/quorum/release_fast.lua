-- The release of a mutex without waiters, outside a cluster. It comes first, because defining the functions below takes
-- time.
local call = redis.call
if not KEYS[7] and call('EXISTS', KEYS[2]) == 0 then
  local value = call('GET', KEYS[1])
  if value and value:sub(1, #ARGV[2]) == ARGV[2] then return call('DEL', KEYS[1]) end
  return 0
end
