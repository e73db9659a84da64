-- Releases a hold, removes the caller from the queue, and grants the lock to waiters that can have it.
-- ARGV: member (the hold's id), publish command, and the queue entry if the caller might be in the queue
-- Returns 1 if the hold existed, otherwise 0.
local now = math.floor(micros_now() / 1000)
prune(now)
local left = ARGV[3] and leave(ARGV[3])
local held, was_noted = remove(ARGV[1])
if held then note_release() end
if (held or was_noted or left) and redis.call('EXISTS', QUEUE) == 1 then hand_off(ARGV[2], now) end
return held and 1 or 0
