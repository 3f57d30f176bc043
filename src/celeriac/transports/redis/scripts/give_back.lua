-- Requeue held messages of one queue at their original positions.
-- KEYS: the queue's 17 keys. ARGV: 1 "-" to leave no mark, "0" to mark them as redelivered, or "1" to also raise
--   their delivery numbers, 2 the TTL of the marks in seconds, then the message numbers, newest first.
-- Returns how many of the messages were still held.
redis.call('SREM', KEYS[14], '') -- lets the script run when memory is full; see fetch.lua
local given = 0
for i = 3, #ARGV do
  local parked = redis.call('HGET', KEYS[13], ARGV[i])
  if parked then
    local message = parked:sub(2)
    redis.call('HDEL', KEYS[13], ARGV[i])
    redis.call('SREM', KEYS[14], ARGV[i])
    redis.call('RPUSH', KEYS[1 + tonumber(parked:sub(1, 1))], message)
    if ARGV[1] ~= '-' then
      redis.call('HINCRBY', KEYS[15], redis.sha1hex(message), ARGV[1])
      redis.call('EXPIRE', KEYS[15], ARGV[2])
    end
    given = given + 1
  end
end
return given
