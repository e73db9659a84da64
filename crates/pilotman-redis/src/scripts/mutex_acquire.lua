-- Takes the lock if it is free and no waiter is ahead. Otherwise joins the queue if an entry is given. During a free
-- turn (a period in which `leave-free` suspends hand-offs), only single attempts, which don't wait, get the lock.
-- ARGV: id, owner, lease in ms, publish command. A waiter adds its queue entry and its initial lease (what a hand-off
-- grants) in ms. The entry is empty for a single attempt, and absent for the first request of a wait. A waiter that
-- expects its entry to exist adds any further argument.
-- Returns a token, {token, ms left in the free turn}, or {ms the holder has left, position, holder, ticket}.
-- The holder is 0 (the same owner), 1 (another program), 2 (data, not a lock), 3 (none, during a free turn), 4
-- (another pilotman client), 5 (a cached value) or 6 (none, but the expected entry has vanished).
local value, noted_left = redis.call('GET', LOCK)
if not value then value, noted_left = live_note() end
local is_single, waits = ARGV[5] == '', (ARGV[5] or '') ~= ''
local free_turn_ms = value and 0 or left_free()
local ticket

local function take()
  local token = next_token()
  local new_value = ARGV[1] .. ':' .. token .. ':0:' .. ARGV[2]
  redis.call('SET', LOCK, new_value, 'PX', ARGV[3])
  note(new_value, ARGV[3])
  return token
end

-- If the server has lost the queue, it may have lost the holder too.
if not value and ARGV[7] and not redis.call('ZSCORE', QUEUE, ARGV[5]) and not was_written_back() then
  return {0, 0, 6, ''}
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
  if waits then leave(ARGV[5]) end
  -- If the key was evicted since, a client without notes may have held the lock, so the old token is void.
  if noted_left then return take() end
  redis.call('PEXPIRE', LOCK, ARGV[3])
  note(value, ARGV[3])
  return string.match(value, '^pm:%x+:(%d+):')
end
local left = noted_left or value and redis.call('PTTL', LOCK) or free_turn_ms
local value_kind = string.match(value and shown(value, left) or 'pm', '^%a+')
local holder = free_turn_ms > 0 and 3 or value_kind == 'pm' and 0 or value_kind == 'data' and 2
  or value_kind == 'cache' and 5 or 1
if holder == 0 and value and string.sub(value, -#ARGV[2]) ~= ARGV[2] then holder = 4 end
if not waits then return {left, 0, holder, ''} end
ticket = enqueue(ARGV[5], tonumber(ARGV[6]))
return {left, redis.call('ZRANK', QUEUE, ARGV[5]), holder, ticket}
