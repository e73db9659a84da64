-- Force-releases the listed holds and notifies their holders.
-- ARGV: publish command, prefix of the holders' channels, then each hold's name and details (<token>:<owner>)
-- Returns the names of the holds that still existed.
local broken = {}
for i = 3, #ARGV, 2 do
  local member, owner = ARGV[i], string.match(ARGV[i + 1], '^%d+:(.*)$')
  local was_noted = remove_note(member)
  if end_hold(member) or was_noted then
    redis.call(ARGV[1], ARGV[2] .. owner, 'lost ' .. string.sub(member, 3))
    broken[#broken + 1] = member
  end
end
if #broken > 0 then next_token() end
return broken
