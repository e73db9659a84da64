-- Runs N requests for distinct locks. `run_one` is the script of a single request. `run_all` is the fast path for
-- uncontended locks; it returns nil if it can't handle the batch.
-- KEYS and ARGV hold the requests column by column. A column that KEY_COLUMNS or ARGUMENT_COLUMNS marks with 'n' has N
-- values, one for each request. Any other column has one value, which all requests share.
-- Returns an array of N replies, or one reply that applies to all requests.
local succeeded, reply = pcall(run_all)
if succeeded and reply then return reply end

-- Extracts the keys or arguments of the `nth` request.
local function row(words, columns, nth)
  local found, at = {}, 1
  while words[at] do
    local column = #found + 1
    local is_shared = string.sub(columns, column, column) ~= 'n'
    found[column] = words[is_shared and at or at + nth - 1]
    at = at + (is_shared and 1 or N)
  end
  return found
end

-- If `run_all` failed halfway, `run_one` recognizes the holds that `run_all` granted.
local replies = {}
for nth = 1, N do
  succeeded, reply = pcall(run_one, row(KEYS, KEY_COLUMNS, nth), row(ARGV, ARGUMENT_COLUMNS, nth))
  if not succeeded then reply = {err = 'ERR ' .. (type(reply) == 'table' and reply.err or reply)} end
  replies[nth] = reply or false
end
return replies
