-- Store the number of header tasks that a chord was sent with.
-- KEYS: 1 the size (.s), 2 the lock on the body (.c), 3 the sender's description of the chord, 4 the index of
--   unfinished chords by send time, 5 the index of deadlines.
-- ARGV: 1 the size, 2 the TTL in ms, 3 the chord's id, 4 the description or "", 5 the time in epoch ms.
-- In Celery 5.5 and 5.6, a group that ends a chain in the header has the chord's id and later reports a smaller size.
local before = redis.call('GET', KEYS[1])
if not before or tonumber(before) <= tonumber(ARGV[1]) then
  redis.call('DEL', KEYS[2]) -- the same chord is being sent again
  redis.call('SET', KEYS[1], ARGV[1])
  expire(KEYS[5], KEYS[1], ARGV[2])
end
if ARGV[4] ~= '' then
  redis.call('SET', KEYS[3], ARGV[4])
  expire(KEYS[5], KEYS[3], ARGV[2])
  redis.call('ZADD', KEYS[4], ARGV[5], ARGV[3])
  redis.call('ZREMRANGEBYSCORE', KEYS[4], '-inf', ARGV[5] - ARGV[2]) -- chords whose descriptions have expired
end
