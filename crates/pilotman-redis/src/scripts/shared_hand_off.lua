-- A reader-writer lock or a semaphore is a sorted set of <mode>:pm:<id>, scored by the server's time in ms at which the
-- hold ends.
-- Modes: r(ead), w(rite), p(ermit). The hash DETAILS maps each member of the set to <token>:<owner>.
-- An entry of the queue is <member>|<initial lease in ms>|<channel>|<owner>|<permits>.

-- HOLDERS is the key of the sorted set. In the .NET layout, that key is the lock's name without a suffix, so it can
-- collide with an application's key. A semaphore's key always has an expiry, so a key without one is application data.
if string.find(DETAILS, 'pilotman:dotnet:', 1, true) and redis.call('PTTL', HOLDERS) == -1 then
  return redis.error_reply('WRONGTYPE a key without an expiry is not a lock')
end

-- Removes expired holds.
local function prune(now)
  local ended = redis.call('ZRANGEBYSCORE', HOLDERS, '-inf', now)
  for _, member in ipairs(ended) do
    redis.call('ZREM', HOLDERS, member)
    redis.call('HDEL', DETAILS, member)
  end
end

local function admits(member, permits, now)
  local count = redis.call('ZCARD', HOLDERS)
  return has_room(HOLDERS, count, member, permits) and notes_admit(member, permits, now, count)
end

-- Ends a hold. Returns whether it existed, and whether it had a note.
local function remove(member)
  redis.call('HDEL', DETAILS, member)
  return redis.call('ZREM', HOLDERS, member) == 1, remove_note(member)
end

-- Records a hold that lasts `ms` from `now`.
local function hold(member, owner, ms, now, token, wants_note)
  redis.call('ZADD', HOLDERS, string.format('%.0f', now + ms), member)
  redis.call('HSET', DETAILS, member, token .. ':' .. owner)
  extend_expiry(HOLDERS, ms)
  extend_expiry(DETAILS, ms)
  if wants_note then note(member, now + ms) end
end

-- Admits waiters in order while the lock has room for them. Returns whether a subscribed waiter is still blocked.
local function hand_off(publish_command, now)
  local at = 0
  while true do
    local entry, ticket, wants_note = first_alive(at, now)
    if not entry then return false end
    local member, ms, channel, owner, permits = string.match(entry, '^([^|]*)|(%d+)|(.*)|([^|]*)|(%d+)$')
    local is_subscribed = listens(publish_command, channel)
    local admitted = admits(member, tonumber(permits), now)
    -- A waiter that isn't subscribed may be dead, so it doesn't block others.
    if is_subscribed and not admitted then return true end
    local token = is_subscribed and admitted and next_token()
    if token and notify(publish_command, channel,
        'granted ' .. string.sub(member, 3) .. ' ' .. ticket .. ' ' .. token) then
      leave(entry)
      hold(member, owner, tonumber(ms), now, token, wants_note)
    else
      -- The waiter may be reconnecting, so its entry stays until it expires.
      at = at + 1
    end
  end
end
