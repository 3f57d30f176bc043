-- Increase a chord's expected size by one. Repeating the call after a lost reply has no effect.
-- KEYS: 1 the number of added tasks (.t), 2 a marker for this task, 3 the lock on the body (.c), 4 the index of
--   deadlines.
-- ARGV: 1 the TTL of the number in ms, 2 the TTL of the marker in ms.
do -- lets the script run when memory is full; see write.lua
  local ttl = redis.call('PTTL', KEYS[1])
  if ttl < 0 then redis.call('PERSIST', KEYS[1]) else redis.call('PEXPIRE', KEYS[1], ttl) end
end
if not redis.call('SET', KEYS[2], '1', 'NX', 'PX', ARGV[2]) or redis.call('GET', KEYS[3]) == 'done' then
  return
end
redis.call('INCR', KEYS[1])
expire(KEYS[4], KEYS[1], ARGV[1])
