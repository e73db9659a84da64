-- A new token for a lock that goes on in the same process.
-- ARGV: id, and to leave the lock free now and then: see leave_free_if_due
-- Answers the token, 0 if the lock is no longer ours, or -1 if it is to be released, since it is left free.
local value = redis.call('GET', LOCK)
if not value or string.sub(value, 1, #ARGV[1]) ~= ARGV[1] then return 0 end
local left = redis.call('PTTL', LOCK)
if left == 0 then return 0 end
-- A write that a full server allows; it lets the others pass.
if left > 0 then redis.call('PEXPIRE', LOCK, left) end
local last, count, owner = string.match(value, '^pm:%x+:(%d+):(%d+):(.*)$')
leave_free_if_due(last, ARGV[2], ARGV[3], ARGV[4])
if left_free() > 0 then return -1 end
local token = next_token()
redis.call('SET', LOCK, ARGV[1] .. ':' .. token .. ':' .. count .. ':' .. owner, 'KEEPTTL')
return token
