-- Takes the lock if it is free and nobody is before us; asked with a first lease, stands in the queue otherwise. While the lock
-- is left free, it takes a single attempt to get it.
-- ARGV: id, owner, lease in ms, publish command, and to wait: entry, first lease in ms. For a single attempt the entry is
-- empty; who gives none waits next.
-- Answers a token, or {token, ms the lock is still left free}, or {ms the holder has left, place, holder, ticket}. The
-- holder: 0 one of ours, 1 another program, 2 what is no lock, 3 nobody, as the lock is left free.
local value = redis.call('GET', LOCK)
local is_single, waits = ARGV[5] == '', (ARGV[5] or '') ~= ''
local free = value and 0 or left_free()
local ticket

local function take()
  local token = next_token()
  redis.call('SET', LOCK, ARGV[1] .. ':' .. token .. ':0:' .. ARGV[2], 'PX', ARGV[3])
  return token
end

if free > 0 then
  if is_single then return {take(), free} end
elseif not value then
  -- Free, but others came first.
  if waits then ticket = enqueue(ARGV[5], tonumber(ARGV[6])) end
  hand_off(ARGV[4], 0)
  value = redis.call('GET', LOCK)
  -- They are dead, or can't be told.
  if not value and not waits then return take() end
  if not value and redis.call('ZRANK', QUEUE, ARGV[5]) then
    -- Nobody can be told, we neither; but we are asking.
    leave(ARGV[5])
    return take()
  end
end
if value and string.sub(value, 1, #ARGV[1]) == ARGV[1] then
  -- Ours: this was asked before and the answer, or the push, was lost or is on its way.
  redis.call('PEXPIRE', LOCK, ARGV[3])
  if waits then leave(ARGV[5]) end
  return string.match(value, '^pm:%x+:(%d+):')
end
local left = value and redis.call('PTTL', LOCK) or free
local what = string.match(value and shown(value, left) or 'pm', '^%a+')
local holder = free > 0 and 3 or what == 'pm' and 0 or what == 'data' and 2 or 1
if not waits then return {left, 0, holder, ''} end
ticket = enqueue(ARGV[5], tonumber(ARGV[6]))
return {left, redis.call('ZRANK', QUEUE, ARGV[5]), holder, ticket}
