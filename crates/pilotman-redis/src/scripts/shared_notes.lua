-- Redis may evict any key that expires. So on such a server, the sorted set NOTES, which never expires, has a *note* for
-- each holder: its member, scored by the server's time in ms at which the hold ends. A hold counts while its note lives.
-- The holders' own key can't simply lose its expiry, because a client without notes would set a shorter one.
-- DUE lists NOTES for sweep.lua, in case all holders die. Both are nil if the client takes no notes.

local function note(member, ends)
  ends = string.format('%.0f', ends)
  redis.call('ZADD', NOTES, ends, member)
  redis.call('ZADD', DUE, 'NX', ends, 'notes ' .. NOTES)
end

-- Removes a member's note. Returns whether there was one.
local function remove_note(member)
  if not NOTES or redis.call('ZREM', NOTES, member) == 0 then return false end
  if redis.call('EXISTS', NOTES) == 0 then redis.call('ZREM', DUE, 'notes ' .. NOTES) end
  return true
end

-- Returns whether the `count` holds in a sorted set leave room for this member.
local function has_room(set, count, member, permits)
  if count == 0 then return true end
  local mode = string.sub(member, 1, 1)
  if mode == 'p' then return count < permits end
  return mode == 'r' and string.sub(redis.call('ZRANGE', set, 0, 0)[1], 1, 1) ~= 'w'
end

-- Returns whether the notes leave room for this member. They add nothing unless they outnumber the `known` holds.
local function notes_admit(member, permits, now, known)
  if not NOTES or redis.call('ZCARD', NOTES) <= known then return true end
  for _, ended in ipairs(redis.call('ZRANGEBYSCORE', NOTES, '-inf', now)) do remove_note(ended) end
  -- The member's own grant may have been evicted before its owner learned of it.
  remove_note(member)
  return has_room(NOTES, redis.call('ZCARD', NOTES), member, permits)
end

-- Adds the holds that have only a note to a list of {member, ms left, details}.
local function with_noted_holds(holds, now)
  local is_listed = {}
  for _, hold in ipairs(holds) do is_listed[hold[1]] = true end
  local noted = redis.call('ZRANGE', NOTES, 0, -1, 'WITHSCORES')
  for i = 1, #noted, 2 do
    if not is_listed[noted[i]] and noted[i + 1] - now > 0 then
      holds[#holds + 1] = {noted[i], noted[i + 1] - now, redis.call('HGET', DETAILS, noted[i]) or '0:'}
    end
  end
  return holds
end
