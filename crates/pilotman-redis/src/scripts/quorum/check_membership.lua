-- Compares the membership record (see membership.lua) with PREFIX, which is <set>|<run id>|. Returns {-1} if the record
-- is missing or doesn't match. An empty PREFIX skips the check.
-- Also sets `quarantined` to 1 or 0 for the script that follows. `ends` is the time at which the quarantine ends.
local record = PREFIX ~= '' and redis.call('GET', RECORD)
if PREFIX ~= '' and (not record or string.sub(record, 1, #PREFIX) ~= PREFIX) then return {-1} end
local ends = record and string.match(record, '^%d+', #PREFIX + 1) or '0'
local quarantined = ends ~= '0' and ends + 0 > NOW and 1 or 0
