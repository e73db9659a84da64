-- Returns {holds, number of known waiters, the server's time in ms}.
local waiter_count = is_waiting_writer(redis.call('GET', WRITER) or '') and 1 or 0
local now = math.floor(micros_now() / 1000)
return {with_noted_holds(holds(), now), waiter_count, string.format('%.0f', now)}
