-- Gives the hold of a mutex a new id and a new lease. The lock's value starts with the id.
-- ARGV: old id, new id, lease in ms, and whether the client takes notes (1) or not (0)
-- Returns whether the hold exists. A repeated request finds the new id.
local value = redis.call('GET', LOCK) or ''
local id = string.sub(value, 1, #ARGV[1])
if id ~= ARGV[1] and id ~= ARGV[2] then return 0 end
value = ARGV[2] .. string.sub(value, #id + 1)
redis.call('SET', LOCK, value, 'PX', ARGV[3])
if remove_note(id) or ARGV[4] == '1' then note(value, ARGV[3]) end
return 1
