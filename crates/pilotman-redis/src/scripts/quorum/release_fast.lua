-- The fast path for releasing a mutex that has no waiters and is not on a cluster. This code is prepended to the
-- release script, so that it can return before that script spends time defining its functions.
local call = redis.call
if not KEYS[8] and call('EXISTS', KEYS[2]) == 0 then
  local value = call('GET', KEYS[1])
  if value and value:sub(1, #ARGV[2]) == ARGV[2] then
    if KEYS[7] then call('HDEL', KEYS[7], KEYS[1]) end
    return call('DEL', KEYS[1])
  end
  -- A lost hold may still have a note.
  if not KEYS[7] then return 0 end
end
