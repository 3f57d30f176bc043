-- Refuse a consumer's earlier fetches from now on, and list the messages that it holds. A fetch that timed out may
-- still be on its way, and nobody would receive its messages.
-- KEYS: 1 held, 2 the fence. ARGV: 1 the lowest fence number that a fetch may have, 2 the TTL of the fence in seconds.
-- Returns the numbers of the held messages.
redis.call('HDEL', KEYS[1], '') -- lets the script run when memory is full; see fetch.lua
if tonumber(redis.call('GET', KEYS[2]) or 0) < tonumber(ARGV[1]) then
  redis.call('SET', KEYS[2], ARGV[1], 'EX', ARGV[2])
end
return redis.call('HKEYS', KEYS[1])
