-- A mutex is a string: pm:<id>:<token>:<hand-offs in a row>:<owner>. Another program's string in this key also counts
-- as a holder.
-- An entry of the queue is pm:<id>|<initial lease in ms>|<channel>|<owner>; only the channel can contain a |.

-- Returns the remaining ms of the free turn, during which only non-waiting attempts may acquire the lock. A free turn
-- lasts while the key TURN exists.
local function left_free()
  return math.max(redis.call('PTTL', TURN), 0)
end

-- Starts a free turn of `length` ms if one is due. This server's time is divided into periods of `period` ms, and a
-- turn is due if a period has ended since the holder got `token`, which is a timestamp in microseconds. `shift` offsets
-- the periods by that many ms, so that not all locks are left free at once.
local function leave_free_if_due(token, period, shift, length)
  local function periods(micros)
    return math.floor((micros / 1000 + shift) / period)
  end
  if period and periods(micros_now()) > periods(token) then redis.call('SET', TURN, '', 'PX', length, 'NX') end
end

-- Hands the free lock to the first live, subscribed waiter. `count` is the number of consecutive hand-offs so far.
local function hand_off(publish_command, count)
  if left_free() > 0 or live_note() then return end
  local now = math.floor(micros_now() / 1000)
  local at = 0
  while true do
    local entry, ticket, wants_note = first_alive(at, now)
    if not entry then return end
    local id, ms, channel, owner = string.match(entry, '^([^|]*)|(%d+)|(.*)|([^|]*)$')
    local token = listens(publish_command, channel) and next_token()
    if token and notify(publish_command, channel, 'granted ' .. id .. ' ' .. ticket .. ' ' .. token) then
      leave(entry)
      local value = id .. ':' .. token .. ':' .. count .. ':' .. owner
      redis.call('SET', LOCK, value, 'PX', ms)
      if wants_note then note(value, ms) end
      return
    end
    -- The waiter may be reconnecting, so its entry stays until it expires.
    at = at + 1
  end
end

-- Notifies the first waiter that the lock is free, without reserving it.
local function wake(publish_command)
  local now = math.floor(micros_now() / 1000)
  local at = 0
  while true do
    local entry, ticket = first_alive(at, now)
    if not entry then return end
    local id, channel = string.match(entry, '^([^|]*)|%d+|(.*)|[^|]*$')
    if notify(publish_command, channel, 'free ' .. id .. ' ' .. ticket) then return end
    at = at + 1
  end
end
