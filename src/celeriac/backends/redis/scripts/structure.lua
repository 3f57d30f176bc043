-- Store the structure of a header that contains nested groups.
-- KEYS: 1 the structure, 2 the index of deadlines. ARGV: 1 the structure, 2 the TTL in ms.
redis.call('SET', KEYS[1], ARGV[1])
expire(KEYS[2], KEYS[1], ARGV[2])
