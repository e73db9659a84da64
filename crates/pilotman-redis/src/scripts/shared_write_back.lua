-- See write_back.lua.
local now = math.floor(micros_now() / 1000)
prune(now)
-- Delete first: after this write, even a server that is out of memory allows the script's other writes.
remove(lost)
if redis.call('ZSCORE', HOLDERS, block) then return 1 end
if string.sub(block, 1, 1) == 'w' then
  -- Earlier holds had ended before a writer's began. A reader that a snapshot has brought back would let others join.
  for _, member in ipairs(redis.call('ZRANGE', HOLDERS, 0, -1)) do
    if is_earlier(string.match(redis.call('HGET', DETAILS, member) or '', '^%d+')) then remove(member) end
  end
  announce_write_back()
end
hold(block, owner, lease, now, token, NOTES)
raise_counter()
return 1
