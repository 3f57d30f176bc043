-- Keep a held message with another content, if it is still held as it was seen.
-- KEYS: 1 held. ARGV: 1 its number, 2 as it was, 3 as it is kept. Gives 1, or 0 if it has gone or changed.
redis.call('HDEL', KEYS[1], '') -- see fetch.lua: also where memory is full
if redis.call('HGET', KEYS[1], ARGV[1]) ~= ARGV[2] then
  return 0
end
redis.call('HSET', KEYS[1], ARGV[1], ARGV[3])
return 1
