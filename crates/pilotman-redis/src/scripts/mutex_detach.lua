-- Gives the hold of a mutex a new id and a new lease. The lock's value starts with the id.
-- KEYS: lock. ARGV: old id, new id, lease in ms
-- Returns whether the hold exists. A repeated request finds the new id.
local value = redis.call('GET', KEYS[1]) or ''
local id = string.sub(value, 1, #ARGV[1])
if id ~= ARGV[1] and id ~= ARGV[2] then return 0 end
redis.call('SET', KEYS[1], ARGV[2] .. string.sub(value, #id + 1), 'PX', ARGV[3])
return 1
