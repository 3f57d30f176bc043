-- Remove a held message from its queue, and atomically store it or its replacement in another key.
-- KEYS: 1 held, 2 started, 3 returned, 4 the destination.
-- ARGV: 1 the message number, 2 the hash of its delivery number or "", 3 the delay in ms for a delayed set, or "" for a list, 4 the
--   replacement, or "" for the original with its priority digit, 5 "1" if the message was never held.
-- Returns 1, or 0 if this consumer no longer holds the message.
local parked = redis.call('HGET', KEYS[1], ARGV[1])
if not parked and ARGV[5] ~= '1' then
  return 0
end
redis.call('HDEL', KEYS[1], ARGV[1])
redis.call('SREM', KEYS[2], ARGV[1])
if ARGV[2] ~= '' then
  redis.call('HDEL', KEYS[3], ARGV[2])
end
local become = ARGV[4] ~= '' and ARGV[4] or parked
if ARGV[3] == '' then
  redis.call('LPUSH', KEYS[4], become)
else
  local time = redis.call('TIME')
  redis.call('ZADD', KEYS[4], time[1] * 1000 + math.ceil(time[2] / 1000) + ARGV[3], become)
end
return 1
