-- A *block* stands in for a hold that the server has lost, until its holder has stopped. It has an id of its own, so that
-- no renewal, hand-off or release takes it for the hold. The script of a layout follows this file, and writes the block.
-- ARGV: the hold's id, the block's id, the hold's token, owner, lease in ms
-- The script returns whether the block exists.
local lost, block, token, owner, lease = ARGV[1], ARGV[2], ARGV[3], ARGV[4], tonumber(ARGV[5])

-- Returns whether `other` is an earlier token than the hold's. A hold with the token 0 has no known place in the order.
-- Tokens are too large for Lua's numbers, so their digits are compared.
local function is_earlier(other)
  return other and other ~= '0' and (#other < #token or #other == #token and other < token)
end

-- The server has lost the counter's latest value too.
local function raise_counter()
  local last = redis.call('GET', COUNTER)
  if token ~= '0' and (not last or is_earlier(last)) then redis.call('SET', COUNTER, token) end
end
