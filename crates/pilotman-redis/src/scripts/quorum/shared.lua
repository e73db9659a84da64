-- The layout of a reader-writer lock or a semaphore: a sorted set of <mode>:pq:<id>, scored by the node's time in ms at
-- which the hold ends. Modes: r(ead), w(rite), p(ermit).

-- Removes the expired holds.
function prune()
  for _, member in ipairs(redis.call('ZRANGEBYSCORE', LOCK, '-inf', NOW)) do
    redis.call('ZREM', LOCK, member)
    redis.call('HDEL', DETAILS, member)
  end
end

local function admits(member, permits)
  local count = redis.call('ZCARD', LOCK)
  permits = tonumber(permits)
  return has_room(LOCK, count, member, permits) and notes_admit(member, permits, NOW, count)
end

local function grant(member, owner, ms, token)
  redis.call('ZADD', LOCK, string.format('%.0f', NOW + ms), member)
  redis.call('HSET', DETAILS, member, token .. ':' .. owner)
  extend_expiry(LOCK, ms)
  extend_expiry(DETAILS, ms)
end

local function token_of(member)
  if not redis.call('ZSCORE', LOCK, member) then return nil end
  return string.match(details(member), '^%d+')
end

local function extend(member, ms)
  -- Write with PEXPIRE first. A server that is out of memory still allows it, and then allows the script's other
  -- writes too.
  redis.call('PEXPIRE', LOCK, math.max(redis.call('PTTL', LOCK), ms))
  extend_expiry(DETAILS, ms)
  local ends = math.max(redis.call('ZSCORE', LOCK, member) + 0, NOW + ms)
  redis.call('ZADD', LOCK, 'XX', string.format('%.0f', ends), member)
end

local function release(member)
  redis.call('HDEL', DETAILS, member)
  return redis.call('ZREM', LOCK, member) == 1
end

-- Returns the key of the holders, or that of their notes if the holders were evicted.
local function known_holders()
  return NOTES and redis.call('EXISTS', LOCK) == 0 and NOTES or LOCK
end

local function time_left()
  local next = redis.call('ZRANGE', known_holders(), 0, 0, 'WITHSCORES')[2]
  return next and math.max(next - NOW, 1) or 0
end

local function holder()
  local first = redis.call('ZRANGE', known_holders(), 0, 1)
  if not first[1] then return '', 0 end
  return first[2] and '' or string.sub(redis.sha1hex(first[1]), 1, 12), 0, details(first[1])
end

local function holds()
  local found = {}
  local all = redis.call('ZRANGE', LOCK, 0, -1, 'WITHSCORES')
  for i = 1, #all, 2 do
    found[#found + 1] = {all[i], all[i + 1] - NOW, details(all[i])}
  end
  return with_noted_holds(found, NOW)
end

local function end_hold(member)
  release(member)
end
