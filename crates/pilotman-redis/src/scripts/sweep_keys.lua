-- Deletes the keys of overdue entries of DUE. A client without notes may have rewritten a key since its entry was made,
-- so the key goes only if it has no expiry and its own content is overdue.
-- KEYS: the key of each entry, then DUE. ARGV: the entries, each `notes <key>` or `record <token> <revision> <key>`
local due = table.remove(KEYS)
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

local function sweep(entry, key)
  local version = string.match(entry, '^record (%d+ %d+ )')
  local is_overdue
  if version then
    is_overdue = string.sub(redis.call('GET', key) or '', 1, #version) == version
  else
    local last_end = redis.call('ZRANGE', key, -1, -1, 'WITHSCORES')[2]
    if last_end and last_end + 0 > now then return redis.call('ZADD', due, last_end, entry) end
    is_overdue = true
  end
  if is_overdue and redis.call('PTTL', key) == -1 then redis.call('DEL', key) end
  redis.call('ZREM', due, entry)
end

for i, entry in ipairs(ARGV) do
  local ends = redis.call('ZSCORE', due, entry)
  if ends and ends + 0 <= now then sweep(entry, KEYS[i]) end
end
return 1
