-- Registers an observer for about 3 s, so that the next write of the record notifies that observer.
-- record_read.lua is appended to this script.
-- KEYS: record, observers. ARGV: the observer's id and channel, with a space between them
local now = redis.call('TIME')[1]
for _, gone in ipairs(redis.call('ZRANGEBYSCORE', KEYS[2], 0, now - 3)) do redis.call('ZREM', KEYS[2], gone) end
redis.call('ZADD', KEYS[2], now, ARGV[1])
redis.call('PEXPIRE', KEYS[2], 3000)
