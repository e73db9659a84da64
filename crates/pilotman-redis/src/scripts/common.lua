-- Shared functions. This file is prepended to the scripts, after the names of their keys.

-- Returns a token larger than all earlier ones. It is at least the current time, in case a failover rolled the counter
-- back.
-- The time and the counter are compared as digit strings, because converting them to numbers would be the slowest step.
local function next_token()
  local time = redis.call('TIME')
  local token = time[1] .. string.sub('00000' .. time[2], -6)
  local last = redis.call('GETSET', COUNTER, token)
  if last and (#last > #token or (#last == #token and last >= token)) then
    token = string.format('%.0f', last + 1)
    redis.call('SET', COUNTER, token)
  end
  return token
end

local function micros_now()
  local time = redis.call('TIME')
  return time[1] * 1000000 + time[2]
end

-- Makes a key live for at least `ms` more. Waiters refresh the queue's keys, so these expire once all waiters are dead.
local function extend_expiry(key, ms)
  if redis.call('PTTL', key) < ms then redis.call('PEXPIRE', key, ms) end
end

-- Adds or refreshes a queue entry and returns its ticket, the number that orders the queue. Tickets never repeat,
-- whatever the clock does, because a waiter uses them to match a grant to its entry.
local function enqueue(entry, ms)
  local ticket = redis.call('ZSCORE', QUEUE, entry)
  if not ticket then
    ticket = next_token()
    redis.call('ZADD', QUEUE, ticket, entry)
  else
    -- Write with PEXPIRE first. A server that is out of memory still allows it, and then allows the script's other
    -- writes too.
    redis.call('PEXPIRE', QUEUE, math.max(redis.call('PTTL', QUEUE), 2 * ms))
  end
  -- A waiter that takes notes ends its time in ".0", which other clients read as the same number.
  redis.call('HSET', WAITERS, entry, string.format(NOTES and '%.1f' or '%.0f', math.floor(micros_now() / 1000) + ms))
  extend_expiry(QUEUE, 2 * ms)
  extend_expiry(WAITERS, 2 * ms)
  return ticket
end

-- Once the only holder has written its lock back, a waiter whose entry was lost with it has nobody to wait for. It can
-- miss a short block, so this field of WAITERS tells it. The value is a past time, and so counts as no waiter.
local WRITTEN_BACK, WRITTEN_BACK_MS = 'written-back', 3000

local function announce_write_back()
  redis.call('HSET', WAITERS, WRITTEN_BACK, string.format('%.0f', math.floor(micros_now() / 1000) - 1))
  extend_expiry(WAITERS, WRITTEN_BACK_MS)
end

local function was_written_back()
  local at = redis.call('HGET', WAITERS, WRITTEN_BACK)
  return at and micros_now() / 1000 - at < WRITTEN_BACK_MS
end

local function leave(entry)
  redis.call('HDEL', WAITERS, entry)
  return redis.call('ZREM', QUEUE, entry) == 1
end

-- Returns whether a channel belongs to a process that gets no notifications. Its waiters find a grant by polling.
local function polls(channel)
  return string.sub(channel, -6) == '-polls'
end

-- Sends a message to a waiter. Returns whether the waiter will learn of the change.
local function notify(publish_command, channel, message)
  return polls(channel) or redis.call(publish_command, channel, message) > 0
end

-- Returns whether a process polls or is subscribed on this server. Call this before publishing a grant. The result of
-- PUBLISH omits a subscriber on a replica, but that process would get the message and believe that it holds the lock.
local function listens(publish_command, channel)
  if polls(channel) then return true end
  return redis.call('PUBSUB', publish_command == 'SPUBLISH' and 'SHARDNUMSUB' or 'NUMSUB', channel)[2] > 0
end

-- Returns the first live waiter from position `at` on, its ticket, and whether a hand-off must write a note for it.
-- Only a waiter that takes notes would remove one. Removes dead waiters.
local function first_alive(at, now)
  while true do
    local first = redis.call('ZRANGE', QUEUE, at, at, 'WITHSCORES')
    if not first[1] then return nil end
    local expires_at = redis.call('HGET', WAITERS, first[1])
    if expires_at and expires_at + 0 > now then
      return first[1], string.format('%.0f', first[2]), NOTES and string.sub(expires_at, -2) == '.0'
    end
    leave(first[1])
  end
end
