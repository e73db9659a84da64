-- Returns the value of a mutex for display. Another program's value may be private data or the secret that releases its
-- lock, so only its kind ('lock' or 'data') and part of its hash are shown. Such a value counts as a lock if it
-- expires or looks like a random id. `left` is the key's PTTL.
local function shown(value, left)
  if string.match(value, '^pm:%x+:%d+:%d+:') or string.match(value, '^pq:%x+:%d+:') then return value end
  local four = '%x%x%x%x'
  local uuid = '^' .. four .. four .. '%-' .. four .. '%-' .. four .. '%-' .. four .. '%-' .. four .. four .. four .. '$'
  local random = #value == 32 and string.match(value, '^%x+$') or string.match(value, uuid)
  return ((left >= 0 or random) and 'lock:' or 'data:') .. string.sub(redis.sha1hex(value), 1, 12)
end
