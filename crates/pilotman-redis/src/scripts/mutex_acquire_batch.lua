-- Does what `mutex_acquire_fast` does, for N mutexes at once; see batch.lua. The mutexes share a token, because tokens
-- only order the holders of one lock.
local call = redis.call
if call('EXISTS', unpack(KEYS, 1, 2 * N)) + call('EXISTS', unpack(KEYS, 3 * N + 2)) > 0 then return end
local token = next_token()
local details, lease = ':' .. token .. ':0:' .. ARGV[N + 1], ARGV[N + 2]
for nth = 1, N do
  call('SET', KEYS[nth], ARGV[nth] .. details, 'PX', lease)
end
return token
