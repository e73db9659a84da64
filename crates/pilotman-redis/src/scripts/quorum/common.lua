-- Tokens and the queue. PROPOSAL is the token that the caller proposes to all nodes.

-- A token counter expires this many ms after its last use. By then, every proposal is larger than the counter was.
local COUNTER_TTL = 86400000

-- Returns whether this node is or might be quarantined. Reads the membership record, because it can have changed since
-- the waiter read it.
local function is_quarantined(in_cluster)
  local record = redis.call('GET', RECORD)
  -- The slots of a cluster have no record of their own.
  if not record then return not in_cluster end
  local ends = string.match(record, '^[^|]*|[^|]*|(%d+)|')
  return not ends or ends + 0 > NOW
end

-- Returns a token larger than all earlier ones of this node: the proposal, if possible. Ignores a proposal far ahead of
-- the node's clock, so that one client's mistake doesn't last forever.
local function next_token()
  local token = PROPOSAL
  local clock = time[1] .. string.sub('00000' .. time[2], -6)
  local last = redis.call('GET', COUNTER)
  if #token ~= 16 or string.sub(token, 1, 10) + 0 > time[1] + 60 then
    token = clock
  elseif not last and token < clock and is_quarantined(true) then
    -- The node may have lost the counter after the client made the proposal.
    token = clock
  end
  if last and (#last > 16 or last + 0 > 9e15) then
    error('the token counter ' .. COUNTER .. ' is too large; delete it')
  end
  if last and (#last > #token or (#last == #token and last >= token)) then
    token = string.format('%.0f', last + 1)
  end
  redis.call('SET', COUNTER, token, 'PX', COUNTER_TTL)
  return token
end

-- Makes every later token of this node larger than `token`.
local function raise(token)
  local last = redis.call('GET', COUNTER)
  if not last or #last < #token or (#last == #token and last < token) then
    redis.call('SET', COUNTER, token, 'PX', COUNTER_TTL)
  end
end

-- Adds or refreshes an entry. Tickets order the queue, and are the same on all nodes. Returns `place`, which is not a
-- queue position but the number of the request that added the entry. A waiter uses it to recognise stale grants.
local function enqueue(entry, ticket, place, ms)
  local waiter = redis.call('HGET', WAITERS, entry)
  if waiter and redis.call('ZSCORE', QUEUE, entry) then
    place = string.match(waiter, '^%d+|(%d+)|')
    -- A server that is out of memory still allows PEXPIRE, and after one write it allows all others in the script.
    redis.call('PEXPIRE', QUEUE, math.max(redis.call('PTTL', QUEUE), 2 * ms))
  end
  redis.call('ZADD', QUEUE, ticket, entry)
  -- A waiter that takes notes begins its time with a 0, which other clients read as the same number.
  redis.call('HSET', WAITERS, entry, string.format('%s%.0f|%s|%.0f', NOTES and '0' or '', NOW + ms, place, ms))
  extend_expiry(QUEUE, 2 * ms)
  extend_expiry(WAITERS, 2 * ms)
  on_wait(string.match(entry, '^[^|]*'), ms)
  return place
end

local function leave(entry)
  on_leave(entry)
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

-- Returns whether a process polls or is subscribed on this server. A message can also reach a process through a
-- replica, and PUBLISH doesn't count that. The process would then act on a grant that never happened.
local function listens(publish_command, channel)
  if polls(channel) then return true end
  return redis.call('PUBSUB', publish_command == 'SPUBLISH' and 'SHARDNUMSUB' or 'NUMSUB', channel)[2] > 0
end

-- Returns entry, ticket, place and initial lease of the first live waiter at or after position `at`, and whether a
-- hand-off must write a note for it. Only a waiter that takes notes would remove one. Removes dead waiters.
local function first_alive(at)
  while true do
    local first = redis.call('ZRANGE', QUEUE, at, at, 'WITHSCORES')
    if not first[1] then return nil end
    local expires, place, ms = string.match(redis.call('HGET', WAITERS, first[1]) or '', '^(%d+)|(%d+)|(%d+)$')
    if expires and expires + 0 > NOW then
      return first[1], first[2] + 0, place, ms, NOTES and string.sub(expires, 1, 1) == '0'
    end
    leave(first[1])
  end
end

-- An entry is <member>|<channel>|<owner>|<permits>. Only the channel can contain a |.
local function parts(entry)
  return string.match(entry, '^([^|]*)|(.*)|([^|]*)|(%d*)$')
end

-- Grants the lock to waiters in order. Returns entry and ticket of the first subscribed waiter that must still wait.
local function hand_off(publish_command)
  if left_free() > 0 then return nil end
  local at = 0
  while true do
    local entry, ticket, place, ms, wants_note = first_alive(at)
    if not entry then return nil end
    local member, channel, owner, permits = parts(entry)
    local is_listening = listens(publish_command, channel)
    local admitted = admits(member, permits)
    -- A waiter that isn't subscribed may be dead, so it blocks nobody.
    if is_listening and not admitted then
      on_wait(member, ms)
      return entry, ticket
    end
    local token = is_listening and next_token()
    local message = token and (is_quarantined(publish_command == 'SPUBLISH') and 'aside ' or 'granted ')
      .. string.match(member, 'pq:%x+') .. ' ' .. place .. ' ' .. token
    if message and notify(publish_command, channel, message) then
      leave(entry)
      grant(member, owner, tonumber(ms), token)
      if wants_note then note_hold(member, tonumber(ms)) end
    else
      -- The waiter may be reconnecting, so let its entry expire instead of removing it.
      at = at + 1
    end
  end
end

-- Notifies the first waiter that the lock is free, without granting it.
local function wake(publish_command)
  local at = 0
  while true do
    local entry = first_alive(at)
    if not entry then return end
    local member, channel = parts(entry)
    if notify(publish_command, channel, 'free ' .. string.match(member, 'pq:%x+')) then return end
    at = at + 1
  end
end
