-- The uncontended acquire of a mutex. It runs first, to save the time that the rest of the script spends on defining
-- functions. If it grants the lock with the proposed token, it returns the node's time in microseconds. Otherwise
-- it falls through to acquire.lua.
local call, record_prefix, token = redis.call, ARGV[1], ARGV[2]
if record_prefix ~= '' and call('EXISTS', KEYS[1], KEYS[2], KEYS[6]) == 0
  and not (KEYS[7] and call('HGET', KEYS[7], KEYS[1])) then
  -- A user without the right to MGET takes the general path.
  local found = redis.pcall('MGET', KEYS[5], KEYS[4])
  local record, last = found[1], found[2]
  -- The field after `record_prefix` is the end of the quarantine, or 0 if the node is not quarantined.
  if record and record:sub(1, #record_prefix + 2) == record_prefix .. '0|' then
    local time = call('TIME')
    local now = time[1] * 1000000 + time[2]
    -- A token is a 16-digit time in microseconds. It must be at most 60 s ahead, and exceed the last token.
    local fits = token == '0' or #token == 16 and token - now <= 6e7 and (not last or #last == 16 and last < token)
    if fits and now >= 1e15 then
      if token ~= '0' then call('SET', KEYS[4], token, 'PX', '86400000') end
      local value = ARGV[3] .. ':' .. token .. ':' .. ARGV[4]
      call('SET', KEYS[1], value, 'PX', ARGV[5])
      if KEYS[7] then
        call('HSET', KEYS[7], KEYS[1], value .. ' ' .. time[1] .. string.sub('00000' .. time[2], -6) .. ' ' .. ARGV[5])
      end
      return now
    end
  end
end
