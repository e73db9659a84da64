-- Removes the record of an election or a job if it is old, and its mutex is neither held nor awaited.
-- KEYS: record, mutex, queue. ARGV: the least age in microseconds, and whether to remove the record (1) or not (0)
-- Returns the record's age in microseconds, -1 if there is no record, or -2 if it must stay.
if redis.call('EXISTS', KEYS[2], KEYS[3]) > 0 then return -2 end
local record = redis.pcall('GET', KEYS[1])
if not record then return -1 end
local since = type(record) == 'string' and string.match(record, '^%d+ %d+ (%d+) ')
local time = redis.call('TIME')
local age = since and time[1] * 1000000 + time[2] - since
if not age or age < ARGV[1] + 0 then return -2 end
if ARGV[2] == '1' then redis.call('DEL', KEYS[1]) end
return age
