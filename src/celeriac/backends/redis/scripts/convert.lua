-- Move a chord from the two hashes of format 1 to the keys that stock Celery uses.
-- KEYS: 1 outcomes (.j), 2 the number of added tasks (.t), 3 the original size (.s), 4 task names (.d), 5 the lock on
--   the body (.c), 6 the header's structure, 7 the old hash of the chord, 8 the old hash of its outcomes.
-- ARGV: 1 "1" if outcomes are ordered, 2 the TTL in ms, then the name, position and payload of each old outcome.
local size, added, state, header = unpack(redis.call('HMGET', KEYS[7], 'size', 'added', 'state', 'header'))
-- As the first write, this also lets the script run when memory is full; see write.lua.
if redis.call('DEL', KEYS[7], KEYS[8]) == 0 then
  return
elseif state == 'fired' then
  redis.call('DEL', KEYS[1], KEYS[2], KEYS[4])
  redis.call('SET', KEYS[5], 'done', 'PX', ARGV[2])
  return
end
for i = 3, #ARGV, 3 do
  -- A task that is listed already has reported a newer outcome.
  if redis.call('SADD', KEYS[4], ARGV[i]) == 1 then
    if ARGV[1] == '1' then
      redis.call('ZADD', KEYS[1], ARGV[i + 1], ARGV[i + 2])
    else
      redis.call('RPUSH', KEYS[1], ARGV[i + 2])
    end
  end
end
redis.call('INCRBY', KEYS[2], added or 0)
if size then
  redis.call('SET', KEYS[3], size)
end
if state == 'failed' then
  redis.call('SET', KEYS[5], 'failed')
end
if header then
  redis.call('SET', KEYS[6], header)
end
for k = 1, 6 do
  redis.call('PEXPIRE', KEYS[k], ARGV[2])
end
