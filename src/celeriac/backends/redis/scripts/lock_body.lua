-- Take the right to publish the body of a failed chord. Several header tasks may have been replayed at once.
-- KEYS: 1 the lock on the body (.c). ARGV: 1 the task's name in the header, 2 the TTL of the lock in ms.
-- Returns 1, or 0 if another task has the lock.
if redis.call('GET', KEYS[1]) ~= 'failed' then
  return 0
end
redis.call('DEL', KEYS[1]) -- lets the script run when memory is full; see write.lua
redis.call('SET', KEYS[1], 'celeriac:' .. ARGV[1], 'PX', ARGV[2])
return 1
