-- Releases N mutexes if the callers hold all of them and no mutex has waiters; see batch.lua.
-- IDS_OFFSET is the number of arguments that precede the holds' ids in ARGV.
if redis.call('EXISTS', unpack(KEYS, N + 1, 2 * N)) > 0 then return end
local values = redis.call('MGET', unpack(KEYS, 1, N))
for nth = 1, N do
  local value, id = values[nth], ARGV[IDS_OFFSET + nth]
  if not value or value:sub(1, #id) ~= id then return end
end
redis.call('DEL', unpack(KEYS, 1, N))
return 1
