-- Acquires a read or write lock in the .NET layout; see rw.lua.
-- ARGV: member, owner, lease in ms, publish command, entry ('' for a single attempt), initial lease in ms, permits,
-- and any further argument if the waiter expects its entry to exist
-- Returns the same as shared_acquire.lua. Releases notify nobody, so waiters must poll. To make them poll, a refusal
-- always names another program as the holder.
local member, owner, lease, entry = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[5]
local writer = redis.call('GET', WRITER)
local no_other_writer = not writer or writer == waiting_mark(member)
local readers = redis.call('SCARD', READERS)
local now = NOTES and math.floor(micros_now() / 1000)
local is_free = no_other_writer and (is_reader(member) or readers == 0) and notes_admit(member, 0, now, 0)
-- The caller may already hold the lock, if the reply to an earlier request was lost.
local already_holds = is_held(member)
-- WAITERS is no queue here. It only shows whether the server has lost a waiter, and so perhaps the holders too.
if is_free and not already_holds and ARGV[8] and not redis.call('HGET', WAITERS, member) and not was_written_back() then
  return {0, 0, 6, ''}
end
if already_holds or is_free then
  local token = next_token()
  if is_reader(member) then
    redis.call('SADD', READERS, member)
    extend_expiry(READERS, lease)
  else
    redis.call('SET', WRITER, member, 'PX', lease)
  end
  redis.call('HSET', DETAILS, member, token .. ':' .. owner)
  extend_expiry(DETAILS, lease)
  if NOTES then note(member, now + lease) end
  if entry ~= '' then redis.call('HDEL', WAITERS, member) end
  return token
end
if entry ~= '' then
  redis.call('HSET', WAITERS, member, '')
  extend_expiry(WAITERS, 2 * ARGV[6])
end
-- A waiting writer puts a mark in WRITER, which keeps new readers out. The mark expires if that writer dies.
if entry ~= '' and no_other_writer and not is_reader(member) then
  redis.call('SET', WRITER, waiting_mark(member), 'PX', ARGV[6])
end
local left = math.max(redis.call('PTTL', WRITER), redis.call('PTTL', READERS))
local first_note = NOTES and redis.call('ZRANGE', NOTES, 0, 0, 'WITHSCORES')[2]
return {math.max(left, first_note and first_note - now or 0, 1), 0, 1, ''}
