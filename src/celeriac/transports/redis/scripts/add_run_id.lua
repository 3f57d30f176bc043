-- Add a run id to a task's set. KEYS: 1 the set. ARGV: 1 the run id, 2 the set's TTL in seconds.
redis.call('SREM', KEYS[1], '') -- lets the script run when memory is full; see fetch.lua
redis.call('SADD', KEYS[1], ARGV[1])
return redis.call('EXPIRE', KEYS[1], ARGV[2])
