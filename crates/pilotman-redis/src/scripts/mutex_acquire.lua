-- Takes the lock if it is free and no waiter is ahead. Otherwise joins the queue if an entry is given. During a free
-- turn (a period in which `leave-free` suspends hand-offs), only single attempts, which don't wait, get the lock.
-- ARGV: id, owner, lease in ms, publish command. A waiter adds its queue entry and its initial lease (what a hand-off
-- grants) in ms. The entry is empty for a single attempt, and absent for the first request of a wait.
-- Returns a token, {token, ms left in the free turn}, or {ms the holder has left, position, holder, ticket}.
-- The holder is 0 (the same owner), 1 (another program), 2 (data, not a lock), 3 (none, during a free turn) or 4
-- (another pilotman client).
local value = redis.call('GET', LOCK)
local is_single, waits = ARGV[5] == '', (ARGV[5] or '') ~= ''
local free_turn_ms = value and 0 or left_free()
local ticket

local function take()
  local token = next_token()
  redis.call('SET', LOCK, ARGV[1] .. ':' .. token .. ':0:' .. ARGV[2], 'PX', ARGV[3])
  return token
end

if free_turn_ms > 0 then
  if is_single then return {take(), free_turn_ms} end
elseif not value then
  -- The lock is free, but other waiters came first.
  if waits then ticket = enqueue(ARGV[5], tonumber(ARGV[6])) end
  hand_off(ARGV[4], 0)
  value = redis.call('GET', LOCK)
  -- The waiters ahead are dead or not subscribed.
  if not value and not waits then return take() end
  if not value and redis.call('ZRANK', QUEUE, ARGV[5]) then
    -- No waiter is subscribed, not even the caller. Grant the caller the lock anyway: it learns so from this reply.
    leave(ARGV[5])
    return take()
  end
end
if value and string.sub(value, 1, #ARGV[1]) == ARGV[1] then
  -- The caller already holds the lock. The earlier reply or notification was lost or is still in flight.
  redis.call('PEXPIRE', LOCK, ARGV[3])
  if waits then leave(ARGV[5]) end
  return string.match(value, '^pm:%x+:(%d+):')
end
local left = value and redis.call('PTTL', LOCK) or free_turn_ms
local value_kind = string.match(value and shown(value, left) or 'pm', '^%a+')
local holder = free_turn_ms > 0 and 3 or value_kind == 'pm' and 0 or value_kind == 'data' and 2 or 1
if holder == 0 and value and string.sub(value, -#ARGV[2]) ~= ARGV[2] then holder = 4 end
if not waits then return {left, 0, holder, ''} end
ticket = enqueue(ARGV[5], tonumber(ARGV[6]))
return {left, redis.call('ZRANK', QUEUE, ARGV[5]), holder, ticket}
