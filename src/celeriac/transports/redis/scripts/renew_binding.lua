-- Renew the binding of a temporary queue, and remove some that killed processes have left behind.
-- KEYS: 1 the deadlines, 2 all bindings of the exchange, 3 its permanent ones. ARGV: 1 the binding, 2 its lifetime in s.
redis.call('ZREM', KEYS[1], ARGV[1]) -- lets workers start when memory is full; see fetch.lua
local now = tonumber(redis.call('TIME')[1])
local expired = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', now, 'LIMIT', 0, 500)
if #expired > 0 then
  redis.call('ZREM', KEYS[1], unpack(expired))
  redis.call('SREM', KEYS[2], unpack(expired))
  redis.call('SREM', KEYS[3], unpack(expired))
end
redis.call('ZADD', KEYS[1], now + ARGV[2], ARGV[1])
redis.call('SADD', KEYS[2], ARGV[1])
