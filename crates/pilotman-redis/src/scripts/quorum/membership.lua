-- Reads and updates the membership record of this node:
-- <set>|<run id>|<end of the quarantine in ms>|<longest lease in ms>|<last use in ms>|<nonce>|<deviation>
-- - The set identifies the group of nodes that this node belongs to.
-- - The run id is '-' if the client lacks permission to read it. Such a client adopts the recorded one.
-- - The nonce is a client's random number during the quarantine of a node that was never used, and 0 otherwise.
-- - The deviation is the offset in ms of this node's clock from the median of the nodes' clocks. A large change means
--   that the clock was stepped.
-- ARGV: set, run id, longest lease in ms, action, nonce, expected nonce, deviation in ms, its margin of error in ms.
-- The last two are empty if the deviation is unknown.
-- Actions:
-- - check: update the last use, and start a quarantine after a restart
-- - open: create a missing record without a quarantine
-- - enter: create a missing record with a quarantine, because the node may have lost locks
-- - reset: start a quarantine, unless the node was never used
-- - witness: start a quarantine that nobody can lift, because the caller has seen the node in use
-- - claim: replace the expected nonce with the caller's
-- - lift: end the quarantine if the recorded nonce is the caller's
-- Returns {status, ms of quarantine left, longest lease in ms, seconds, microseconds, nonce, deviation, run id}.
-- Statuses:
-- - ok: the record was written
-- - absent: there is no record
-- - reset: a quarantine has started
-- - changed: the recorded nonce is not the expected one
-- - other: the node belongs to another set; the second value says for how many more ms
-- - longer: the client's longest lease exceeds the recorded one
-- The run id that ../check_server.lua has just read is newer than the argument if the request was repeated.
local set, run, longest, action = ARGV[1], ARGV.run_id or ARGV[2], tonumber(ARGV[3]), ARGV[4]
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local record = redis.call('GET', KEYS[1])
-- An unreadable record counts as lost.
if record and not string.match(record, '^[^|]*|[^|]*|%d+|%d+|%d+|%x+|[^|]*$') then record = nil end
local quarantine_end, status, nonce, recorded = 0, 'ok', '', ''
local deviation, margin = tonumber(ARGV[7]), tonumber(ARGV[8])
-- If the deviation changes by more than STEP ms, the clock was stepped. Slewing and measurement errors can explain a
-- smaller change.
local STEP = 250

local function answer(result, ms, lease)
  return {result, ms, lease, time[1], time[2], nonce, recorded, run}
end

if record then
  local its_set, its_run, its_end, its_longest, last_use, its_nonce, its_deviation =
    string.match(record, '^([^|]*)|([^|]*)|(%d+)|(%d+)|(%d+)|(%x+)|(.*)$')
  its_end, its_longest, last_use = tonumber(its_end), tonumber(its_longest), tonumber(last_use)
  if run == '-' and its_set == set then run = its_run end
  -- Locks of the recorded set may still be held.
  local recently_used = math.abs(now - last_use) <= its_longest + 1000
  if its_set ~= set and recently_used then return answer('other', last_use + its_longest + 1000 - now, its_longest) end
  if longest > its_longest and recently_used then return answer('longer', 0, its_longest) end
  if recently_used then longest = its_longest end
  -- Limit the quarantine to the longest lease from now, because the clock may have been set back.
  if its_end > now then quarantine_end = math.min(its_end, now + longest) end
  -- Once its quarantine has ended, a node may have voted, so it loses its nonce.
  nonce = its_set == set and its_end > now and its_nonce or '0'
  its_deviation = its_set == set and tonumber(its_deviation)
  local stepped = recently_used and deviation and its_deviation and math.abs(deviation - its_deviation) > STEP + margin
  -- Keep the recorded deviation if the new measurement is missing or has a wide margin.
  if not stepped and (not deviation or its_deviation and margin > STEP / 4) then deviation = its_deviation end
  if action == 'witness' or nonce == '0' and (action == 'reset' or stepped)
    or its_set == set and its_run ~= '-' and its_run ~= run then
    quarantine_end = now + longest
    status = 'reset'
    nonce = '0'
  elseif action == 'claim' or action == 'lift' then
    if nonce == '0' or nonce ~= (action == 'claim' and ARGV[6] or ARGV[5]) then return answer('changed', 0, longest) end
    nonce = action == 'claim' and ARGV[5] or '0'
    if action == 'lift' then quarantine_end = 0 end
  end
elseif action == 'enter' or action == 'reset' or action == 'witness' then
  quarantine_end = now + longest
  status = 'reset'
  nonce = ARGV[5]
elseif action == 'open' then
  nonce = '0'
else
  return answer('absent', 0, longest)
end
recorded = deviation and string.format('%.0f', deviation) or ''
redis.call('SET', KEYS[1],
  string.format('%s|%s|%.0f|%.0f|%.0f|%s|%s', set, run, quarantine_end, longest, now, nonce, recorded))
return answer(status, quarantine_end > now and quarantine_end - now or 0, longest)
