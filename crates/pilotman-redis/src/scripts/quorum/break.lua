-- Ends the holds listed in ARGV on this node, and hands the lock off.
-- ARGV: PROPOSAL (the proposed next token), publish command, prefix of the holders' channels, then the name of each
-- hold
-- Returns the names of the holds that still existed.
prune()
local chosen, broken = {}, {}
for i = 4, #ARGV do chosen[ARGV[i]] = true end
for _, hold in ipairs(holds()) do
  if chosen[hold[1]] then
    end_hold(hold[1])
    remove_note(hold[1])
    local id, owner = string.match(hold[1], 'pq:%x+'), string.match(hold[3], '^%d+:(.*)$')
    if id and owner then redis.call(ARGV[2], ARGV[3] .. owner, 'lost ' .. id) end
    broken[#broken + 1] = hold[1]
  end
end
if #broken > 0 then next_token() end
hand_off(ARGV[2])
return broken
