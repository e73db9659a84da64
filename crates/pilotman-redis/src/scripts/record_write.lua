-- Replaces the record of an election or a job, unless a later holder has written it.
-- KEYS: record, observers, and DUE if the server can evict keys that expire. The record then has no expiry, and sweep.lua
-- deletes it when it is due.
-- ARGV: token, revision, text, expiry in ms (0 for none), publish command, and for a copy the time of the first write
-- Returns whether the record was written.
local time = redis.call('TIME')
-- The time of this token's first write, in microseconds.
local since = ARGV[6] or time[1] .. string.sub('00000' .. time[2], -6)
local token, revision, began = string.match(redis.call('GET', KEYS[1]) or '', '^(%d+) (%d+) (%d+) ')
if token == ARGV[1] then
  if revision + 0 > ARGV[2] + 0 then return 0 end
  since = began
-- Tokens are too large for Lua's numbers, so their digits are compared.
elseif token and (#token > #ARGV[1] or (#token == #ARGV[1] and token > ARGV[1])) then
  return 0
end
local record = ARGV[1] .. ' ' .. ARGV[2] .. ' ' .. since .. ' ' .. ARGV[3]
local due = KEYS[3]
if due and token then redis.call('ZREM', due, 'record ' .. token .. ' ' .. revision .. ' ' .. KEYS[1]) end
if due or ARGV[4] == '0' then
  redis.call('SET', KEYS[1], record)
else
  redis.call('SET', KEYS[1], record, 'PX', ARGV[4])
end
if due and ARGV[4] ~= '0' then
  local ends = string.format('%.0f', time[1] * 1000 + math.floor(time[2] / 1000) + ARGV[4])
  redis.call('ZADD', due, ends, 'record ' .. ARGV[1] .. ' ' .. ARGV[2] .. ' ' .. KEYS[1])
end
for _, observer in ipairs(redis.call('ZRANGE', KEYS[2], 0, -1)) do
  local id, channel = string.match(observer, '^(%S+) (.*)$')
  if id then redis.call(ARGV[5], channel, 'free ' .. id) end
end
redis.call('DEL', KEYS[2])
return 1
