-- Set the remaining lifetime of a chord, if it has failed.
-- KEYS: 1 the lock on the body (.c), the chord's other keys, and the index of deadlines.
-- ARGV: 1 the TTL in ms.
if redis.call('GET', KEYS[1]) == 'failed' then
  for k = 1, #KEYS - 1 do
    expire(KEYS[#KEYS], KEYS[k], ARGV[1])
  end
end
