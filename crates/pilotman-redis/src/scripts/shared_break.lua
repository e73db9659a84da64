-- Force-releases the given holds and admits waiters.
-- ARGV: publish command, prefix of the holders' channels, then member and details of each hold
-- Returns the members that still existed.
local now = math.floor(micros_now() / 1000)
prune(now)
local broken = {}
for i = 3, #ARGV, 2 do
  local member, details = ARGV[i], ARGV[i + 1]
  local exists = redis.call('ZSCORE', HOLDERS, member) or redis.call('ZSCORE', NOTES, member)
  if exists and (redis.call('HGET', DETAILS, member) or '0:') == details then
    remove(member)
    redis.call(ARGV[1], ARGV[2] .. string.match(details, '^%d+:(.*)$'), 'lost ' .. string.sub(member, 3))
    broken[#broken + 1] = member
  end
end
if #broken > 0 then next_token() end
hand_off(ARGV[1], now)
return broken
