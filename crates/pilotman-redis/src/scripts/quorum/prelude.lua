local time = redis.call('TIME')
local NOW = time[1] * 1000 + math.floor(time[2] / 1000)

local function micros_now()
  return time[1] * 1000000 + time[2]
end

-- Makes a key last for at least `ms`.
local function extend_expiry(key, ms)
  if redis.call('PTTL', key) < ms then redis.call('PEXPIRE', key, ms) end
end

-- The code of one storage layout (mutex.lua, shared.lua or dotnet_rw.lua) follows this file. It defines these
-- functions, in which `member` is the id of a hold:
--   admits(member, permits): whether the holders and their notes leave room for this member
--   grant(member, owner, ms, token), set_token(member, token)
--   token_of(member): the token of a hold, or nil if the member doesn't hold the lock
--   extend(member, ms): never shortens a hold, because a request may arrive after a renewal
--   release(member): whether the member held the lock
--   time_left(): ms until a hold ends; 0 if the lock is free, negative if unknown
--   holder(): a hash of the only holder (or ''); the holder's kind: 0 for a quorum client, 1 for another program,
--     2 or 5 if the key holds data or a cached value (see shown.lua);
--     and token:owner of one holder, if known
--   holds(): {name, ms left, token:owner} of each hold
--   end_hold(name)
-- On a node that can evict, a hold also has a note; see ../mutex_notes.lua and ../shared_notes.lua. If its key is gone,
-- the member no longer holds the lock there, but its note keeps others out. The functions for notes are:
--   note_hold(member, ms): writes the note of a hold that was just granted or extended by `ms`; needs NOTES
--   is_noted(member), remove_note(member)
-- The layout may also override these defaults:
local function nothing() end
local prune, leave_free_if_due, on_wait, on_leave = nothing, nothing, nothing, nothing
local function left_free() return 0 end
