-- Acknowledge messages of one queue.
-- KEYS: 1 held, 2 started, 3 returned. ARGV: 1 the number of messages, their numbers, then the delivery numbers to delete.
-- Returns how many of the messages this consumer still held.
local numbers = tonumber(ARGV[1])
local removed = redis.call('HDEL', KEYS[1], unpack(ARGV, 2, numbers + 1))
-- Only redelivered messages are marked as started, and have delivery numbers.
if #ARGV == numbers + 1 then
  return removed
end
redis.call('SREM', KEYS[2], unpack(ARGV, 2, numbers + 1))
-- After a late ack, the messages belong to another consumer, which needs their delivery numbers.
if removed == numbers then
  redis.call('HDEL', KEYS[3], unpack(ARGV, numbers + 2))
end
return removed
