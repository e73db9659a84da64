-- A new token for a hold that goes on in the same process.
-- ARGV: member
-- Answers the token, or 0 if the hold is gone.
if not holds(ARGV[1]) then return 0 end
local token = next_token()
local details = redis.call('HGET', DETAILS, ARGV[1]) or '0:'
redis.call('HSET', DETAILS, ARGV[1], token .. ':' .. string.match(details, '^%d+:(.*)$'))
return token
