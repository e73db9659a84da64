-- Releases those of N mutexes that their callers hold, and that have no waiters; see batch.lua.
-- IDS_OFFSET is the number of arguments that precede the holds' ids in ARGV. NOTES is nil unless the client takes notes.
local call, find = redis.call, string.find
-- Once all queues are found, the remaining locks need no check of their own.
local queues = call('EXISTS', unpack(KEYS, N + 1, 2 * N))
-- The keys to delete replace the values that have been checked, which saves a table.
local found, count = call('MGET', unpack(KEYS, 1, N)), 0
for nth = 1, N do
  local own = queues > 0 and call('EXISTS', KEYS[N + nth]) or 0
  queues = queues - own
  if own == 0 and find(found[nth] or '', ARGV[IDS_OFFSET + nth], 1, true) == 1 then
    count = count + 1
    found[count] = KEYS[nth]
  else
    skipped[nth] = true
  end
end
if NOTES and count > 0 then call('HDEL', NOTES, unpack(found, 1, count)) end
-- This comes last. After an error, `run_one` would report a deleted lock as lost.
if count > 0 then call('DEL', unpack(found, 1, count)) end
return 1
