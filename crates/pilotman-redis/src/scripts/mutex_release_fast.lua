-- The fast path, which runs before the script's costly function definitions. It applies if there are no waiters and the
-- caller passed neither a queue entry nor a DONE key. See mutex_release.lua for the arguments and return values.
-- The lock's value starts with the holder's id, which is 35 characters long.
if (ARGV[3] or '') == '' and not KEYS[7] and redis.call('EXISTS', KEYS[2]) == 0 then
  local value = redis.call('GET', KEYS[1])
  if value and string.sub(value, 1, 35) == ARGV[1] then
    redis.call('DEL', KEYS[1])
    if KEYS[6] then redis.call('HDEL', KEYS[6], KEYS[1]) end
    return 1
  end
  -- A lost hold may still have a note.
  if not KEYS[6] then return value and 2 or 0 end
end
