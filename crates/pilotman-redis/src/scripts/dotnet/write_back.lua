-- See ../write_back.lua.
if is_held(block) then return 1 end
-- Delete first: after this write, even a server that is out of memory allows the script's other writes.
redis.call('HDEL', DETAILS, lost)
if is_reader(block) then
  redis.call('SADD', READERS, block)
  extend_expiry(READERS, lease)
else
  local writer = redis.call('GET', WRITER)
  local its_token = writer and string.match(redis.call('HGET', DETAILS, writer) or '', '^%d+')
  if writer and not is_waiting_writer(writer) and not is_earlier(its_token) then return 0 end
  redis.call('SET', WRITER, block, 'PX', ARGV[5])
  announce_write_back()
end
redis.call('HSET', DETAILS, block, token .. ':' .. owner)
extend_expiry(DETAILS, lease)
if NOTES then note(block, math.floor(micros_now() / 1000) + lease) end
raise_counter()
return 1
