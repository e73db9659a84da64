-- Returns what record_write.lua needs to copy a record to another server: {token, revision, text, expiry in ms (0 for
-- none), time of the first write}. Returns nothing if there is no record.
-- KEYS: record, DUE
local token, revision, since, text = string.match(redis.call('GET', KEYS[1]) or '', '^(%d+) (%d+) (%d+) (.*)$')
if not token then return {} end
local left = math.max(redis.call('PTTL', KEYS[1]), 0)
local due = left == 0 and redis.call('ZSCORE', KEYS[2], 'record ' .. token .. ' ' .. revision .. ' ' .. KEYS[1])
if due then left = math.max(due - redis.call('TIME')[1] * 1000, 1) end
return {token, revision, text, string.format('%.0f', left), since}
