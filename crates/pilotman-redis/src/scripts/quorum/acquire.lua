-- Grants the lock on this node if it is free and no waiter is ahead. Otherwise queues the caller's entry, if any.
-- While the lock is left free, only single attempts (those that don't wait) get it.
-- ARGV: PREFIX (see check_membership.lua), PROPOSAL (the proposed token; '0' for none), member (the hold's id), owner,
-- lease in ms, publish command, permits.
-- A waiter adds: entry, ticket, request number, and a time in ms on the node's clock. Until that time, this request is
-- allowed to pass the waiter's grant to an earlier waiter. That limit keeps a delayed request from giving up what a
-- newer request was granted.
-- A single attempt adds an empty entry.
-- Returns one of:
-- - {-1} if the membership record doesn't match
-- - {1, seconds, microseconds, quarantined, token, ms the lock is still left free} if granted
-- - {0, seconds, microseconds, quarantined, ms the holder has left, place, kind of holder, holder, position,
--   holder's token, whether the holder is another client that is alive}; see enqueue() for the place and holder() for
--   the kinds. Kind 3 means that the lock is left free.
local member, owner, ms, publish_command, permits, entry =
  ARGV[3], ARGV[4], tonumber(ARGV[5]), ARGV[6], ARGV[7], ARGV[8]
local is_single, free = entry == '', left_free()
if entry == '' then entry = nil end
local ticket = entry and tonumber(ARGV[9])

local function is_ahead_of_us(other, other_ticket)
  return other_ticket < ticket or other_ticket == ticket and other < entry
end

prune()
local token = token_of(member)
-- If the caller's grant was evicted, its note keeps the waiters ahead of it out, so it must not wait for them.
local was_evicted = not token and is_noted(member)
local place = '0'
if entry and not token then place = enqueue(entry, ticket, ARGV[10], ms) end
local first_waiter, first_ticket
if redis.call('EXISTS', QUEUE) == 1 then
  first_waiter, first_ticket = hand_off(publish_command)
  if token and entry and tonumber(ARGV[11]) >= NOW and first_waiter and is_ahead_of_us(first_waiter, first_ticket) then
    -- Pass our grant to the earlier waiter. Either both clients lack a quorum, or that waiter has one and is copying
    -- its hold to this node (fill.lua).
    release(member)
    remove_note(member)
    place = enqueue(entry, ticket, ARGV[10], ms)
    hand_off(publish_command)
  end
  token = token_of(member)
end
if token then
  -- The caller already has the grant. The earlier reply or notification was lost or is still in flight.
  extend(member, ms)
  if NOTES then note_hold(member, ms) end
  if entry then leave(entry) end
  return {1, time[1], time[2], quarantined, token, free}
end
local function refusal(left, kind, tag, its_token, is_alive)
  local position = entry and redis.call('ZRANK', QUEUE, entry) or 0
  return {0, time[1], time[2], quarantined, left, place, kind, tag, position, its_token or '0', is_alive and 1 or 0}
end
if free > 0 and not is_single and admits(member, permits) then
  return refusal(free, 3, '')
end
-- Grant the lock if no subscribed waiter is ahead.
local is_next = was_evicted or not first_waiter or entry and not is_ahead_of_us(first_waiter, first_ticket)
if is_next and admits(member, permits) then
  if entry then leave(entry) end
  token = PROPOSAL == '0' and '0' or next_token()
  grant(member, owner, ms, token)
  if NOTES then note_hold(member, ms) end
  return {1, time[1], time[2], quarantined, token, free}
end
local tag, kind, hold = holder()
local its_token, its_owner = string.match(hold or '', '^(%d+):(.+)$')
-- A client listens on <prefix>push:<owner>. On a cluster, the record has another name and a holder may not listen.
local prefix = string.match(RECORD, '^(.*)quorum$')
local is_alive = its_owner and its_owner ~= owner
  and (not prefix or listens(publish_command, prefix .. 'push:' .. its_owner))
return refusal(time_left(), kind, tag, its_token, is_alive)
