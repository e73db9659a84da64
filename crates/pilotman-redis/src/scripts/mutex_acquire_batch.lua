-- Does what `mutex_acquire_fast` does, for N mutexes at once; see batch.lua. The mutexes share a token, because tokens
-- only order the holders of one lock.
local call = redis.call
-- Drawing a token is a write, which a batch of taken locks doesn't need.
if call('EXISTS', KEYS[1]) == 1 and call('EXISTS', unpack(KEYS, 1, N)) == N then return end
-- An obstacle is a queue or a free turn. Once all are found, the remaining locks need no check of their own.
local obstacles = call('EXISTS', unpack(KEYS, N + 1, 2 * N)) + call('EXISTS', unpack(KEYS, 3 * N + 2, 4 * N + 1))
local notes_key = KEYS[4 * N + 2]
local old_notes = notes_key and call('HMGET', notes_key, unpack(KEYS, 1, N))
local token = next_token()
local details, lease = ':' .. token .. ':0:' .. ARGV[N + 1], ARGV[N + 2]
for nth = 1, N do
  local own = obstacles > 0 and call('EXISTS', KEYS[N + nth], KEYS[3 * N + 1 + nth]) or 0
  obstacles = obstacles - own
  if own > 0 or old_notes and old_notes[nth] or not call('SET', KEYS[nth], ARGV[nth] .. details, 'NX', 'PX', lease) then
    skipped[nth] = true
  end
end
if notes_key then
  local time = call('TIME')
  local note_end = details .. ' ' .. time[1] .. string.sub('00000' .. time[2], -6) .. ' ' .. lease
  local fields, count = {}, 0
  for nth = 1, N do
    if not skipped[nth] then
      fields[count + 1], fields[count + 2] = KEYS[nth], ARGV[nth] .. note_end
      count = count + 2
    end
  end
  if count > 0 then call('HSET', notes_key, unpack(fields)) end
end
return token
