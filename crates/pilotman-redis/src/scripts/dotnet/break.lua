-- Takes holds from those who were shown.
-- ARGV: publish command, prefix of the holders' channels, and member and details of each hold, as dotnet/inspect has them
-- Answers the members of those that were still there.
local broken = {}
for i = 3, #ARGV, 2 do
  local member, owner = ARGV[i], string.match(ARGV[i + 1], '^%d+:(.*)$')
  local id = holds(member) and member or string.sub(member, 3)
  local was_there
  if is_reader(member) then
    was_there = redis.call('SREM', READERS, id) == 1
  else
    was_there = redis.call('GET', WRITER) == id and redis.call('DEL', WRITER) == 1
  end
  if was_there then
    redis.call('HDEL', DETAILS, id)
    redis.call(ARGV[1], ARGV[2] .. owner, 'lost ' .. string.sub(member, 3))
    broken[#broken + 1] = member
  end
end
if #broken > 0 then next_token() end
return broken
