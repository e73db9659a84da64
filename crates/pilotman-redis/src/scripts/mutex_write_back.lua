-- See write_back.lua. An earlier hold had ended before this one began, and is back only because of a snapshot or a
-- lagging replica. Any other value belongs to a later holder, and stays.
local value = current()
if value then
  local id, its_token = string.match(value, '^(pm:%x+):(%d+):')
  if id == block then return 1 end
  if id ~= lost and not is_earlier(its_token) then return 0 end
end
-- Delete first: after this write, even a server that is out of memory allows the script's other writes.
redis.call('DEL', LOCK)
value = block .. ':' .. token .. ':0:' .. owner
redis.call('SET', LOCK, value, 'PX', ARGV[5])
note(value, ARGV[5])
announce_write_back()
raise_counter()
return 1
