-- The cluster driver retries when a reply is lost. The key DONE shows that the release has already run, which the lock
-- can't show once it has a new holder.
if DONE and redis.call('EXISTS', DONE) == 1 then return 1 end
local function note_release()
  if DONE then redis.call('SET', DONE, '', 'PX', 10000) end
end
