-- Grants the lock on this node to a caller that already holds it on a quorum of nodes. If this node has granted the
-- lock to another client, the caller waits at the front of the queue until that client gives up its grant.
-- ARGV: the first seven arguments of acquire.lua, then queue entry, token, request number
-- Returns {-1} if the membership record doesn't match, {1} if granted, {0} if queued.
local member, lease, entry = ARGV[3], tonumber(ARGV[5]), ARGV[8]
prune()
if not token_of(member) then
  local blocked
  -- If the caller's grant was evicted, its note has kept its place.
  if redis.call('EXISTS', QUEUE) == 1 and not is_noted(member) then blocked = hand_off(ARGV[6]) end
  if not token_of(member) then
    if blocked or not admits(member, ARGV[7]) then
      enqueue(entry, 0, ARGV[10], math.floor(lease / 2))
      return {0}
    end
    leave(entry)
    if ARGV[9] ~= '0' then raise(ARGV[9]) end
    grant(member, ARGV[4], lease, ARGV[9])
    if NOTES then note_hold(member, lease) end
  end
end
return {1}
