-- Requeue a message that a stock worker was holding, unless it has been settled in the meantime.
-- KEYS: 1 kombu's hash of unacknowledged messages, 2 their index, then the lists that get the message.
-- ARGV: 1 its delivery tag, 2 the message.
redis.call('ZREM', KEYS[2], ARGV[1])
if redis.call('HDEL', KEYS[1], ARGV[1]) == 1 then
  for at = 3, #KEYS do
    redis.call('RPUSH', KEYS[at], ARGV[2])
  end
end
