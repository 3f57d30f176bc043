-- Record how a chord ended.
-- KEYS: 1 the lock on the body (.c), 2 the header's structure, 3 the index of unfinished chords, 4 that of deadlines,
--   then keys to delete.
-- ARGV: 1 "done" or "failed", 2 the TTL in ms (0: no expiry), 3 the chord's id.
redis.call('DEL', KEYS[1]) -- lets the script run when memory is full; see write.lua
redis.call('SET', KEYS[1], ARGV[1])
redis.call('ZREM', KEYS[3], ARGV[3])
for k = 5, #KEYS do
  redis.call('DEL', KEYS[k])
end
redis.call('ZREM', KEYS[4], KEYS[1], unpack(KEYS, 5))
if ARGV[2] ~= '0' and ARGV[1] == 'failed' then
  expire(KEYS[4], KEYS[1], ARGV[2]) -- a replay can still complete the chord
elseif ARGV[2] ~= '0' then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
  redis.call('PEXPIRE', KEYS[2], ARGV[2]) -- not deleted, because the application may have saved the group
  redis.call('ZREM', KEYS[4], KEYS[2])
end
