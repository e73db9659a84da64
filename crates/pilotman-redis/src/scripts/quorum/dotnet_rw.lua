-- The layout of .NET's reader-writer lock (see dotnet/rw.lua), plus our own queue, which .NET ignores.
local function is_ours(id) return string.find(id, '^[rw]:pq:') end

local function key_of(member) return is_reader(member) and READERS or WRITER end

-- Returns the writer that keeps our clients out. Ignores the mark that one of our own writers sets while it waits,
-- because the queue orders our clients.
local function blocking_writer()
  local writer = redis.call('GET', WRITER)
  if writer and not (is_ours(writer) and is_waiting_writer(writer)) then return writer end
end

-- A waiting writer keeps new .NET readers out. If the writer dies, its mark expires.
function on_wait(member, ms)
  if is_reader(member) then return end
  local writer = redis.call('GET', WRITER)
  if not writer or writer == waiting_mark(member) then redis.call('SET', WRITER, waiting_mark(member), 'PX', ms) end
end

function on_leave(entry)
  if redis.call('GET', WRITER) == waiting_mark(string.match(entry, '^[^|]*')) then redis.call('DEL', WRITER) end
end

local function admits(member)
  local is_free = not blocking_writer() and (is_reader(member) or redis.call('SCARD', READERS) == 0)
  return is_free and notes_admit(member, 0, NOW, 0)
end

local function extend(member, ms)
  extend_expiry(key_of(member), ms)
  extend_expiry(DETAILS, ms)
end

local function grant(member, owner, ms, token)
  if is_reader(member) then
    redis.call('SADD', READERS, member)
  else
    redis.call('SET', WRITER, member, 'PX', ms)
    -- A writer is the only holder, so any existing entries in DETAILS are stale.
    redis.call('DEL', DETAILS)
  end
  redis.call('HSET', DETAILS, member, token .. ':' .. owner)
  extend(member, ms)
end

local function token_of(member)
  if is_held(member) then return string.match(details(member), '^%d+') end
end

local function release(member)
  return is_held(member) and end_hold(member)
end

local function time_left()
  local ms = redis.call('PTTL', blocking_writer() and WRITER or READERS)
  if ms ~= -2 then return ms end
  local first_note = NOTES and redis.call('ZRANGE', NOTES, 0, 0, 'WITHSCORES')[2]
  return first_note and math.max(first_note - NOW, 1) or 0
end

local function holder()
  local writer = blocking_writer()
  local ids, kind = writer and {writer} or redis.call('SMEMBERS', READERS), 0
  if NOTES and #ids == 0 then ids = redis.call('ZRANGE', NOTES, 0, -1) end
  for _, id in ipairs(ids) do
    if not is_ours(id) then kind = 1 end
  end
  return #ids == 1 and string.sub(redis.sha1hex(ids[1]), 1, 12) or '', kind, ids[1] and details(ids[1])
end

local holds_in_keys = holds

local function holds()
  return with_noted_holds(holds_in_keys(), NOW)
end
