-- Requeue the messages of a consumer that has died or is leaving, and raise the delivery number of those that it may
-- have been running. Starts are not recorded for a first delivery, so its number is always raised.
-- KEYS: the queue's 17 keys, with the held and started keys of that consumer.
-- ARGV: 1 the consumer, 2 the lease expiry that the caller saw, or "" if the consumer is leaving, 3 the TTL of delivery
--   numbers in seconds.
-- Returns {requeued messages}, or nil if the lease was renewed or another consumer requeued them first.
local ends = redis.call('ZSCORE', KEYS[12], ARGV[1])
if not ends or (ARGV[2] ~= '' and ends ~= ARGV[2]) then
  return false
end
redis.call('ZREM', KEYS[12], ARGV[1])
local numbers = redis.call('HKEYS', KEYS[13])
table.sort(numbers, function(a, b)
  return tonumber(a) > tonumber(b)
end)
for _, number in ipairs(numbers) do
  local parked = redis.call('HGET', KEYS[13], number)
  local message = parked:sub(2)
  local mark = redis.sha1hex(message)
  local raise = 0
  if ARGV[2] ~= '' then
    raise = redis.call('HEXISTS', KEYS[15], mark) == 0 and 1 or redis.call('SISMEMBER', KEYS[14], number)
  end
  redis.call('RPUSH', KEYS[1 + tonumber(parked:sub(1, 1))], message)
  redis.call('HINCRBY', KEYS[15], mark, raise)
end
if #numbers > 0 then
  redis.call('EXPIRE', KEYS[15], ARGV[3])
end
redis.call('DEL', KEYS[13], KEYS[14])
if #numbers > 0 and ARGV[2] ~= '' then
  -- A consumer that is still alive can then tell that its messages were requeued, and not lost with the server's data.
  redis.call('SADD', KEYS[14], 'requeued')
  redis.call('EXPIRE', KEYS[14], ARGV[3])
end
return { #numbers }
