-- Returns {holds, number of known waiters, the server's time in ms}.
-- `is_mark` (rw.lua) is true if the id in WRITER belongs to a writer that is still waiting for the readers.
local waits = is_mark(redis.call('GET', WRITER) or '') and 1 or 0
return {holds(), waits, string.format('%.0f', math.floor(micros_now() / 1000))}
