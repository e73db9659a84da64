-- Runs a command on a key, unless a newer holder of the lock has already run a fenced command.
-- KEYS: the record of the newest fence seen, the key of the command.
-- ARGV: epoch, token, the command's name, the command's arguments that follow its key.
local record, key = unpack(KEYS)
local epoch, token, command = unpack(ARGV)

-- Tokens are too large for Lua's numbers, so their digits are compared.
local function is_less(one, other)
  if #one ~= #other then return #one < #other end
  return one < other
end

local seen = redis.call('GET', record)
if seen then
  local seen_epoch, seen_token = string.match(seen, '^(%d+):(%d+)$')
  if not seen_epoch then return redis.error_reply('NOFENCE ' .. record) end
  if is_less(epoch, seen_epoch) or epoch == seen_epoch and is_less(token, seen_token) then
    return {'stale', seen_epoch, seen_token}
  end
end
-- A mutex is an ordinary string key, so writing data to that key would destroy the lock.
if redis.call('TYPE', key).ok == 'string' then
  local prefix = redis.call('GETRANGE', key, 0, 99)
  if string.match(prefix, '^pm:%x+:%d+:%d+:') or string.match(prefix, '^pq:%x+:%d+:') then
    return redis.error_reply('ISLOCK ' .. key)
  end
end
local current = epoch .. ':' .. token
if seen ~= current then redis.call('SET', record, current) end
return {'done', redis.call(command, key, unpack(ARGV, 4))}
