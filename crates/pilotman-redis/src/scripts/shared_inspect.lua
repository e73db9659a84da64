-- Returns {holds as {member, ms left, details}, number of live waiters, the server's time in ms}.
local now = math.floor(micros_now() / 1000)
local holds = {}
local holders = redis.call('ZRANGE', HOLDERS, 0, -1, 'WITHSCORES')
for i = 1, #holders, 2 do
  local left = holders[i + 1] - now
  if left > 0 then
    holds[#holds + 1] = {holders[i], left, redis.call('HGET', DETAILS, holders[i]) or '0:'}
  end
end
local live_waiters = 0
for _, expires_at in ipairs(redis.call('HVALS', WAITERS)) do
  if expires_at + 0 > now then live_waiters = live_waiters + 1 end
end
return {with_noted_holds(holds, now), live_waiters, string.format('%.0f', now)}
