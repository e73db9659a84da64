-- Returns {the value as shown.lua displays it or '', ms left, number of live waiters, the server's time in ms}.
local now = math.floor(micros_now() / 1000)
local count = 0
for _, lapses in ipairs(redis.call('HVALS', WAITERS)) do
  if lapses + 0 > now then count = count + 1 end
end
local value, left = current()
return {value and shown(value, left) or '', left or -2, count, string.format('%.0f', now)}
