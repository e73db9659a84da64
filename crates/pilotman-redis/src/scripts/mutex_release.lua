-- Removes the caller from the queue. If the caller holds the lock, frees the lock or hands it to the first waiter.
-- ARGV: id, publish command, queue entry or '' (optional), the `leave-free` schedule (optional, see leave_free_if_due)
-- KEYS: the optional sixth and seventh keys are NOTES and DONE; see mutex_notes.lua and released.lua.
-- Returns 1 if the caller held the lock, 0 if it was free, or 2 if another client holds it.
-- After HAND_OFFS consecutive hand-offs, the lock is briefly left free for programs that don't use our queue. Clients
-- with `leave-free` follow their schedule instead.
local HAND_OFFS = 16

local value = redis.call('GET', LOCK)
local was_queued = (ARGV[3] or '') ~= '' and leave(ARGV[3])
local was_noted = remove_note(ARGV[1])
if not value then
  -- The caller may be the waiter that was told that the lock is free, or its note may have kept the waiters out.
  if was_queued or was_noted then hand_off(ARGV[2], 0) end
  return 0
end
if string.sub(value, 1, #ARGV[1]) ~= ARGV[1] then return 2 end
-- Delete first: after this write, even a server that is out of memory allows the script's other writes.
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
