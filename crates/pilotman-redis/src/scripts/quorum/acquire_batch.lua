-- Does what acquire_fast.lua does, but for N mutexes at once; see ../batch.lua.
local call, record_prefix = redis.call, ARGV[1]
-- An obstacle is a holder, a queue or a free turn. The locks are distinct, so once all obstacles are found, the
-- remaining locks need no check of their own.
local obstacles = call('EXISTS', unpack(KEYS, 1, 2 * N)) + call('EXISTS', unpack(KEYS, 4 * N + 2, 5 * N + 1))
if record_prefix == '' or obstacles >= N then return end
-- The token counters, followed by the membership record.
local found = call('MGET', unpack(KEYS, 3 * N + 1, 4 * N + 1))
local record, time = found[N + 1], call('TIME')
local now = time[1] * 1000000 + time[2]
if not record or record:sub(1, #record_prefix + 2) ~= record_prefix .. '0|' or now < 1e15 then return end
-- Tokens have 16 digits, so they compare as text.
local latest = (time[1] + 60) .. '000000'
local owner, lease = ':' .. ARGV[2 * N + 2], ARGV[2 * N + 3]
local notes_key = KEYS[5 * N + 2]
local old_notes = notes_key and call('HMGET', notes_key, unpack(KEYS, 1, N))
local note_end = notes_key and ' ' .. time[1] .. string.sub('00000' .. time[2], -6) .. ' ' .. lease
local new_notes = {}
for nth = 1, N do
  local token, last = ARGV[1 + nth], found[nth]
  local own = obstacles > 0 and call('EXISTS', KEYS[nth], KEYS[N + nth], KEYS[4 * N + 1 + nth]) or 0
  obstacles = obstacles - own
  local fits = token == '0' or #token == 16 and token <= latest and (not last or #last == 16 and last < token)
  if own == 0 and fits and not (old_notes and old_notes[nth]) then
    if token ~= '0' then call('SET', KEYS[3 * N + nth], token, 'PX', '86400000') end
    local value = ARGV[N + 1 + nth] .. ':' .. token .. owner
    call('SET', KEYS[nth], value, 'PX', lease)
    if notes_key then
      local count = #new_notes
      new_notes[count + 1], new_notes[count + 2] = KEYS[nth], value .. note_end
    end
  else
    skipped[nth] = true
  end
end
if new_notes[1] then call('HSET', notes_key, unpack(new_notes)) end
return now
