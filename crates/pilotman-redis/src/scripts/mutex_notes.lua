-- Redis may evict any key that expires. So on such a server, the hash NOTES, which never expires, has a *note* for each
-- held mutex: LOCK -> <the mutex's value> <the server's time in microseconds> <ms for which the hold lasts from then>.
-- A mutex whose key is missing is still held while its note lives. NOTES is nil if the client takes no notes.

local function note(value, ms)
  if not NOTES then return end
  local time = redis.call('TIME')
  redis.call('HSET', NOTES, LOCK, value .. ' ' .. time[1] .. string.sub('00000' .. time[2], -6) .. ' ' .. ms)
end

-- Returns the value and the remaining ms of the mutex's note, if that is still alive.
local function live_note()
  local found = NOTES and redis.call('HGET', NOTES, LOCK)
  if not found then return nil end
  local value, since, ms = string.match(found, '^(.*) (%d+) (%d+)$')
  local left = value and math.floor((since - micros_now()) / 1000) + ms
  if left and left > 0 then return value, left end
end

-- Removes the note of the hold `id`, but never that of another hold. Returns whether there was one.
local function remove_note(id)
  local found = NOTES and redis.call('HGET', NOTES, LOCK)
  return found and string.sub(found, 1, #id) == id and redis.call('HDEL', NOTES, LOCK) == 1
end

-- Returns the value and the remaining ms of the mutex, from its key or else from its note.
local function current()
  local value = redis.call('GET', LOCK)
  if value then return value, redis.call('PTTL', LOCK) end
  return live_note()
end
