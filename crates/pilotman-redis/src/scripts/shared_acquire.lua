-- Acquires a read lock, a write lock or a permit, or joins the queue. See mutex_acquire.lua for the reply.
-- ARGV: member (the hold's id), owner, lease in ms, publish command, queue entry ('' for a single attempt), initial
-- lease in ms, permits, and any further argument if the waiter expects its entry to exist
local member, owner, lease, entry = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[5]
local now = math.floor(micros_now() / 1000)
prune(now)
local permits = tonumber(ARGV[7])
if redis.call('ZSCORE', HOLDERS, member) then
  -- The caller already holds the lock. The earlier reply or notification was lost or is still in flight.
  if entry ~= '' then leave(entry) end
  local token = next_token()
  hold(member, owner, lease, now, token, NOTES)
  return token
end
-- If the server has lost the queue, it may have lost holders too.
if ARGV[8] and not redis.call('ZSCORE', QUEUE, entry) and admits(member, permits, now) and not was_written_back() then
  return {0, 0, 6, ''}
end
local blocked = false
if redis.call('EXISTS', QUEUE) == 1 then
  if entry ~= '' then enqueue(entry, tonumber(ARGV[6])) end
  blocked = hand_off(ARGV[4], now)
  local details = entry ~= '' and redis.call('HGET', DETAILS, member)
  if details then
    hold(member, owner, lease, now, string.match(details, '^%d+'), NOTES)
    return string.match(details, '^%d+')
  end
end
-- The caller is first if no subscribed waiter is ahead.
local first = not blocked or (entry ~= '' and first_alive(0, now) == entry)
if first and admits(member, permits, now) then
  if entry ~= '' then leave(entry) end
  local token = next_token()
  hold(member, owner, lease, now, token, NOTES)
  return token
end
local earliest_expiry = redis.call('ZRANGE', HOLDERS, 0, 0, 'WITHSCORES')[2]
  or NOTES and redis.call('ZRANGE', NOTES, 0, 0, 'WITHSCORES')[2]
local left = earliest_expiry and math.max(earliest_expiry - now, 1) or 0
if entry == '' then return {left, 0, 0, ''} end
local ticket = enqueue(entry, tonumber(ARGV[6]))
return {left, redis.call('ZRANK', QUEUE, entry), 0, ticket}
