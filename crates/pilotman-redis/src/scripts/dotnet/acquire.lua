-- Acquires a read or write lock in the .NET layout; see rw.lua.
-- ARGV: member, owner, lease in ms, publish command, entry ('' for a single attempt), initial lease in ms
-- Returns the same as shared_acquire.lua. Releases notify nobody, so waiters must poll. To make them poll, a refusal
-- always names another program as the holder.
local member, owner, lease, entry = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[5]
local writer = redis.call('GET', WRITER)
local no_other_writer = not writer or writer == waiting_mark(member)
local readers = redis.call('SCARD', READERS)
-- The caller may already hold the lock, if the reply to an earlier request was lost.
if is_held(member) or no_other_writer and (is_reader(member) or readers == 0) then
  local token = next_token()
  if is_reader(member) then
    redis.call('SADD', READERS, member)
    extend_expiry(READERS, lease)
  else
    redis.call('SET', WRITER, member, 'PX', lease)
  end
  redis.call('HSET', DETAILS, member, token .. ':' .. owner)
  extend_expiry(DETAILS, lease)
  return token
end
-- A waiting writer puts a mark in WRITER, which keeps new readers out. The mark expires if that writer dies.
if entry ~= '' and no_other_writer and not is_reader(member) then
  redis.call('SET', WRITER, waiting_mark(member), 'PX', ARGV[6])
end
return {math.max(redis.call('PTTL', WRITER), redis.call('PTTL', READERS), 1), 0, 1, ''}
