-- Take back the crash that reap.lua has counted against a message, because its worker was only cut off.
-- KEYS: 1 the started key of the expired consumer, 2 returned. ARGV: 1 the message's number.
local prefix = 'counted:' .. ARGV[1] .. ':'
for _, member in ipairs(redis.call('SMEMBERS', KEYS[1])) do
  if member:sub(1, #prefix) == prefix then
    redis.call('SREM', KEYS[1], member)
    local mark = member:sub(#prefix + 1)
    if tonumber(redis.call('HGET', KEYS[2], mark) or 0) > 0 then
      redis.call('HINCRBY', KEYS[2], mark, -1)
    end
  end
end
return 0
