-- The cluster driver repeats a request whose reply is lost. So a release sets the key DONE to show that it has already
-- run. The lock's own key can't show that once the lock has a new holder.
if DONE and redis.call('EXISTS', DONE) == 1 then return 1 end
local function note_release()
  if DONE then redis.call('SET', DONE, '', 'PX', 10000) end
end
