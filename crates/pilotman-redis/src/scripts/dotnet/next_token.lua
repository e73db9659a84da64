-- Makes a new token for a local hand-off.
-- ARGV: member (the hold's id)
-- Returns the token, or 0 if the hold is gone.
if not is_held(ARGV[1]) then return 0 end
local token = next_token()
local details = redis.call('HGET', DETAILS, ARGV[1]) or '0:'
redis.call('HSET', DETAILS, ARGV[1], token .. ':' .. string.match(details, '^%d+:(.*)$'))
return token
