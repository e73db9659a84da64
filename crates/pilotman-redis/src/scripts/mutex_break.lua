-- Force-releases the given hold and hands the lock to the first waiter.
-- ARGV: publish command, prefix of the holders' channels, the mutex's value as shown.lua displays it
-- Returns 1, or 0 if that hold has already ended.
local value, left = current()
if not value or shown(value, left) ~= ARGV[3] then return 0 end
redis.call('DEL', LOCK)
local id, owner = string.match(value, '^(pm:%x+):%d+:%d+:(.*)$')
if id then
  remove_note(id)
  redis.call(ARGV[1], ARGV[2] .. owner, 'lost ' .. id)
end
next_token()
hand_off(ARGV[1], 0)
return 1
