-- Releases a read or write lock in the .NET layout, or removes the mark of a waiting writer; see rw.lua.
-- ARGV: member (the hold's id), publish command, and the queue entry if the caller may have waited
-- Returns 1 if the member held the lock, otherwise 0.
local member = ARGV[1]
local held = is_held(member)
if is_reader(member) then
  redis.call('SREM', READERS, member)
elseif held or redis.call('GET', WRITER) == waiting_mark(member) then
  redis.call('DEL', WRITER)
end
redis.call('HDEL', DETAILS, member)
if ARGV[3] then redis.call('HDEL', WAITERS, member) end
remove_note(member)
if held then note_release() end
return held and 1 or 0
