-- Returns the value of a mutex for display. Another program's value may be private data or the secret that releases its
-- lock, so only its kind and part of its hash are shown. `left` is the key's PTTL. The kinds are:
-- - lock: the value looks like the random id that a lock library stores
-- - cache: any other value that expires
-- - data: any other value that doesn't
local function shown(value, left)
  if string.match(value, '^pm:%x+:%d+:%d+:') or string.match(value, '^pq:%x+:%d+:') then return value end
  local four = '%x%x%x%x'
  local uuid = '^' .. four .. four .. '%-' .. four .. '%-' .. four .. '%-' .. four .. '%-' .. four .. four .. four .. '$'
  local ends_in_hex = #value >= 32 and string.match(string.sub(value, -32), '^%x+$')
  local kind
  if left < 0 then
    kind = (#value == 32 and ends_in_hex or string.match(value, uuid)) and 'lock:' or 'data:'
  else
    local base64 = #value <= 24 and (string.match(value, '^([%w+/_%-]+)==$') or string.match(value, '^[%w+/_%-]+$'))
    local is_binary = (#value == 20 or #value == 24) and string.match(value, '[^ -~]')
    local is_random = ends_in_hex or string.match(string.sub(value, -36), uuid) or base64 and #base64 == 22 or is_binary
    kind = is_random and 'lock:' or 'cache:'
  end
  return kind .. string.sub(redis.sha1hex(value), 1, 12)
end
