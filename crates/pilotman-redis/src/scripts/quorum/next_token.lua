-- Makes a new token for a local hand-off.
-- ARGV: PROPOSAL (the proposed next token), member, and optionally the arguments of leave_free_if_due
-- Returns the token; or 0 if the member (the hold's id) doesn't hold the lock on this node; or -1 if the holder must
-- release, because the lock is due to be left free for attempts that don't wait.
prune()
local last = token_of(ARGV[2])
if not last then return 0 end
-- Write with PEXPIRE first. A server that is out of memory still allows it, and then allows the script's other
-- writes too.
redis.call('PEXPIRE', LOCK, math.max(redis.call('PTTL', LOCK), 1))
leave_free_if_due(last, ARGV[3], ARGV[4], ARGV[5])
if left_free() > 0 then return -1 end
local token = next_token()
set_token(ARGV[2], token)
return token
