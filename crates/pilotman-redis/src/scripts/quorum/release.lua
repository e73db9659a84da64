-- Releases a hold on this node, removes its queue entry, and hands the lock off.
-- ARGV: PROPOSAL (the proposed next token), member (the hold's id), publish command, and optionally:
--   ARGV[4]: '1' to wake the next waiter without a hand-off
--   ARGV[5]: the queue entry, or ''
--   ARGV[6] to ARGV[8]: period, shift and length for leave_free_if_due
-- Returns 1 if the member held the lock, otherwise 0.
prune()
local has_waiters = redis.call('EXISTS', QUEUE) == 1
local left_queue = has_waiters and (ARGV[5] or '') ~= '' and leave(ARGV[5])
local token = ARGV[6] and token_of(ARGV[2])
local held = release(ARGV[2])
local was_noted = remove_note(ARGV[2])
if held then note_release() end
if has_waiters and held and token then leave_free_if_due(token, ARGV[6], ARGV[7], ARGV[8]) end
if has_waiters and (held or was_noted or left_queue) then
  if ARGV[4] == '1' then wake(ARGV[3]) else hand_off(ARGV[3]) end
end
return held and 1 or 0
