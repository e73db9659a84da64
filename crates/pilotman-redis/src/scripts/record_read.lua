-- Returns the record of an election or a job, and the server's time.
local time = redis.call('TIME')
return { redis.call('GET', KEYS[1]), time[1] .. string.sub('00000' .. time[2], -6) }
