-- Makes a new token for a local hand-off.
-- ARGV: id, and optionally the `leave-free` schedule (see leave_free_if_due)
-- Returns the token, 0 if the hold is gone, or -1 if the caller must release so that the lock is left free.
local value = redis.call('GET', LOCK)
if not value or string.sub(value, 1, #ARGV[1]) ~= ARGV[1] then return 0 end
local left = redis.call('PTTL', LOCK)
if left == 0 then return 0 end
-- A dummy write for a server that is out of memory. Such a server still allows PEXPIRE, and once a script has written,
-- it allows that script's later writes too.
if left > 0 then redis.call('PEXPIRE', LOCK, left) end
local last, count, owner = string.match(value, '^pm:%x+:(%d+):(%d+):(.*)$')
leave_free_if_due(last, ARGV[2], ARGV[3], ARGV[4])
if left_free() > 0 then return -1 end
local token = next_token()
value = ARGV[1] .. ':' .. token .. ':' .. count .. ':' .. owner
redis.call('SET', LOCK, value, 'KEEPTTL')
if left > 0 then note(value, string.format('%.0f', left)) end
return token
