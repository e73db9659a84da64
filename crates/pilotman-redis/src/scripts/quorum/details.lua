-- A lock that can have several holders stores <token>:<owner> of each in the hash DETAILS.
local function details(member)
  return redis.call('HGET', DETAILS, member) or '0:'
end

local function set_token(member, token)
  redis.call('HSET', DETAILS, member, token .. ':' .. string.match(details(member), '^%d+:(.*)$'))
end
