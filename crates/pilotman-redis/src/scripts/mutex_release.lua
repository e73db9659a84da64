-- Gives the lock back if it is ours, to the first waiter if there is one, and leaves the queue.
-- ARGV: id, publish command, and if it may have waited: entry, or ''; and to leave the lock free now and then: see
-- leave_free_if_due. KEYS: see released.lua for the sixth.
-- Answers 1 if it was ours, 0 if nobody had it, 2 if somebody else has it.
-- After so many hand-offs in a row the lock is left free for a moment, for programs that don't stand in our queue. Who leaves it
-- free for longer now and then does without.
local HAND_OFFS = 16

local value = redis.call('GET', LOCK)
local left = (ARGV[3] or '') ~= '' and leave(ARGV[3])
if not value then
  -- Whoever left may have been told that the lock is free.
  if left then hand_off(ARGV[2], 0) end
  return 0
end
if string.sub(value, 1, #ARGV[1]) ~= ARGV[1] then return 2 end
-- First: after this write a full server lets the rest pass.
redis.call('DEL', LOCK)
note_release()
if redis.call('EXISTS', QUEUE) == 1 then
  local token, count = string.match(value, '^pm:%x+:(%d+):(%d+):')
  count = count + 1
  if ARGV[4] then
    leave_free_if_due(token, ARGV[4], ARGV[5], ARGV[6])
    count = count % HAND_OFFS
  end
  if count >= HAND_OFFS then
    wake(ARGV[2])
  else
    hand_off(ARGV[2], count)
  end
end
return 1
