-- What the layouts with several holders have in common. The hash DETAILS maps each holder to <token>:<owner>.
local function details(member)
  return redis.call('HGET', DETAILS, member) or '0:'
end

local function set_token(member, token)
  redis.call('HSET', DETAILS, member, token .. ':' .. string.match(details(member), '^%d+:(.*)$'))
end

local function note_end(member)
  return NOTES and tonumber(redis.call('ZSCORE', NOTES, member)) or 0
end

local function note_hold(member, ms)
  note(member, math.max(note_end(member), NOW + ms))
end

local function is_noted(member)
  return note_end(member) > NOW
end
