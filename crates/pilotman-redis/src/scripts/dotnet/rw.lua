-- The reader-writer lock of the .NET library DistributedLock. READERS is a set of ids. WRITER is the id of the writer,
-- with a suffix (the *mark*) while it waits for the readers. Our ids are <mode>:pm:<id>, or <mode>:pq:<id> on a quorum.
-- DETAILS maps each of our ids to <token>:<owner>.

-- Both libraries always set an expiry, so a key without one is application data, not a lock.
if redis.call('PTTL', READERS) == -1 or redis.call('PTTL', WRITER) == -1 then
  return redis.error_reply('WRONGTYPE a key without an expiry is not a lock')
end

local function waiting_mark(member) return member .. '_WRITERWAITING' end

local function is_waiting_writer(writer) return string.find(writer, '_WRITERWAITING$') end

local function is_reader(member) return string.sub(member, 1, 1) == 'r' end

local function is_held(member)
  if is_reader(member) then return redis.call('SISMEMBER', READERS, member) == 1 end
  return redis.call('GET', WRITER) == member
end

-- Returns {name, ms left, token:owner} of each hold. The name is the id for our holds, and <mode>:<id> for another
-- program's.
local function holds()
  local found = {}
  local function add(mode, id, key)
    local name = string.find(id, '^' .. mode .. ':p[mq]:') and id or mode .. ':' .. id
    found[#found + 1] = {name, redis.call('PTTL', key), redis.call('HGET', DETAILS, id) or '0:'}
  end
  for _, id in ipairs(redis.call('SMEMBERS', READERS)) do add('r', id, READERS) end
  local writer = redis.call('GET', WRITER)
  if writer and not is_waiting_writer(writer) then add('w', writer, WRITER) end
  return found
end

-- Ends the hold with this name. Returns whether it existed.
local function end_hold(name)
  local id = is_held(name) and name or string.sub(name, 3)
  redis.call('HDEL', DETAILS, id)
  if is_reader(name) then return redis.call('SREM', READERS, id) == 1 end
  return redis.call('GET', WRITER) == id and redis.call('DEL', WRITER) == 1
end
