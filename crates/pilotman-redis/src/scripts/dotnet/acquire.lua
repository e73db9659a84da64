-- ARGV: member, owner, lease in ms, publish command, entry ('' to not wait), first lease in ms
-- Answers as shared_acquire. Nobody is told of a release, so the answer names another program as the holder: then waiters poll.
local member, owner, lease, entry = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[5]
local writer = redis.call('GET', WRITER)
local is_open = not writer or writer == mark(member)
local readers = redis.call('SCARD', READERS)
-- It may have been asked before, and the answer was lost.
if holds(member) or is_open and (is_reader(member) or readers == 0) then
  local token = next_token()
  if is_reader(member) then
    redis.call('SADD', READERS, member)
    keep(READERS, lease)
  else
    redis.call('SET', WRITER, member, 'PX', lease)
  end
  redis.call('HSET', DETAILS, member, token .. ':' .. owner)
  keep(DETAILS, lease)
  return token
end
-- The mark keeps new readers out. It ends by itself if its writer dies.
if entry ~= '' and is_open and not is_reader(member) then redis.call('SET', WRITER, mark(member), 'PX', ARGV[6]) end
return {math.max(redis.call('PTTL', WRITER), redis.call('PTTL', READERS), 1), 0, 1, ''}
