-- The layout of a mutex: a string pq:<id>:<token>:<owner>. Another program's string in this key also counts as a
-- holder. See prelude.lua for the functions that a layout defines.

-- This key exists while the lock is left free for attempts that don't wait.
local TURN = DETAILS

-- Returns how much longer waiters must leave the lock free, in ms.
function left_free()
  return math.max(redis.call('PTTL', TURN), 0)
end

-- Leaves the lock free for `length` ms if a period has ended since the holder got its token. Tokens are timestamps, so
-- PROPOSAL serves as the current time. It comes from the client, so all nodes agree. `shift` differs between locks, so
-- that they aren't all left free at once. All arguments but the token are in ms.
function leave_free_if_due(token, period, shift, length)
  local function periods(micros)
    return math.floor((micros / 1000 + shift) / period)
  end
  if period and periods(PROPOSAL) > periods(token) then redis.call('SET', TURN, '', 'PX', length, 'NX') end
end

local function note_hold()
  note(redis.call('GET', LOCK), redis.call('PTTL', LOCK))
end

local function is_noted(member)
  return string.sub(live_note() or '', 1, #member) == member
end

local function admits(member)
  return redis.call('EXISTS', LOCK) == 0 and (not live_note() or is_noted(member))
end

local function grant(member, owner, ms, token)
  redis.call('SET', LOCK, member .. ':' .. token .. ':' .. owner, 'PX', ms)
end

local function token_of(member)
  local value = redis.call('GET', LOCK)
  if value and string.sub(value, 1, #member) == member then return string.match(value, '^pq:%x+:(%d+):') end
end

local function set_token(member, token)
  local owner = string.match(redis.call('GET', LOCK), '^pq:%x+:%d+:(.*)$')
  redis.call('SET', LOCK, member .. ':' .. token .. ':' .. owner, 'KEEPTTL')
end

local function extend(member, ms)
  redis.call('PEXPIRE', LOCK, math.max(redis.call('PTTL', LOCK), ms))
end

local function release(member)
  if not token_of(member) then return false end
  redis.call('DEL', LOCK)
  return true
end

local function time_left()
  local _, ms = current()
  return ms or 0
end

local function holder()
  local value, ms = current()
  if not value then return '', 0 end
  local ours, hold = string.match(value, '^(pq:%x+):?(.*)$')
  local kind = string.match(shown(value, ms), '^%a+')
  local code = kind == 'pq' and 0 or kind == 'data' and 2 or kind == 'cache' and 5 or 1
  return string.sub(redis.sha1hex(ours or value), 1, 12), code, hold
end

local function holds()
  local value, ms = current()
  if not value then return {} end
  local member, details = string.match(value, '^(pq:%x+):(%d+:.*)$')
  return {{member or shown(value, ms), ms, details or ''}}
end

local function end_hold()
  redis.call('DEL', LOCK)
end
