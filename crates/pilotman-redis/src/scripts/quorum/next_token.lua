-- Makes a new token for a local hand-off.
-- ARGV: PROPOSAL, member, and optionally the arguments of leave_free_if_due
-- Returns the token, 0 if the member doesn't hold the lock here, or -1 if it must release because the lock is left
-- free.
prune()
local last = token_of(ARGV[2])
if not last then return 0 end
-- A full server allows this write, and then the following ones.
redis.call('PEXPIRE', LOCK, math.max(redis.call('PTTL', LOCK), 1))
leave_free_if_due(last, ARGV[3], ARGV[4], ARGV[5])
if left_free() > 0 then return -1 end
local token = next_token()
set_token(ARGV[2], token)
return token
