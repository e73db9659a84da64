-- Does what acquire_fast.lua does, but for N mutexes at once; see ../batch.lua.
local call, record_prefix = redis.call, ARGV[1]
if record_prefix == '' or call('EXISTS', unpack(KEYS, 1, 2 * N)) + call('EXISTS', unpack(KEYS, 4 * N + 2)) > 0 then
  return
end
-- The token counters, followed by the membership record.
local found = call('MGET', unpack(KEYS, 3 * N + 1, 4 * N + 1))
local record, time = found[N + 1], call('TIME')
local now = time[1] * 1000000 + time[2]
if not record or record:sub(1, #record_prefix + 2) ~= record_prefix .. '0|' or now < 1e15 then return end
for nth = 1, N do
  local token, last = ARGV[1 + nth], found[nth]
  local is_valid = token == '0' or #token == 16 and token - now <= 6e7 and (not last or #last == 16 and last < token)
  if not is_valid then return end
end
local owner, lease = ARGV[2 * N + 2], ARGV[2 * N + 3]
for nth = 1, N do
  local token = ARGV[1 + nth]
  if token ~= '0' then call('SET', KEYS[3 * N + nth], token, 'PX', '86400000') end
  call('SET', KEYS[nth], ARGV[N + 1 + nth] .. ':' .. token .. ':' .. owner, 'PX', lease)
end
return now
