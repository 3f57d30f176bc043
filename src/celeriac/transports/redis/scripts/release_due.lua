-- Make the due messages of a queue ready, unless a consumer has a lease on it and does that itself.
-- KEYS: the queue's ten lists, its delayed set and its leases.
-- Returns 1 if more messages are due.
redis.call('ZREM', KEYS[12], '') -- lets the script run when memory is full; see fetch.lua
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
if redis.call('ZCOUNT', KEYS[12], now, '+inf') > 0 then
  return 0
end
local moved, bytes = 0, 0
while true do
  local parked = redis.call('ZRANGEBYSCORE', KEYS[11], '-inf', now, 'LIMIT', 0, 1)[1]
  if not parked then
    return 0
  end
  if moved >= 500 or bytes >= 1048576 then
    return 1
  end
  redis.call('LPUSH', KEYS[1 + tonumber(parked:sub(1, 1))], parked:sub(2))
  redis.call('ZREM', KEYS[11], parked)
  moved, bytes = moved + 1, bytes + #parked
end
