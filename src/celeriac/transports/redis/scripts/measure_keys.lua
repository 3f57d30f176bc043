-- Measure the memory of some keys. It writes nothing, so a full server runs it.
-- ARGV: 1 the database, or "" for the connection's, 2 the number of keys to sample, then the keys to measure instead.
-- Returns the number of keys in the database, and each key with its size.
if ARGV[1] ~= '' then
  redis.call('SELECT', ARGV[1])
end
local keys = #ARGV > 2 and { unpack(ARGV, 3) } or redis.call('SCAN', 0, 'COUNT', ARGV[2])[2]
local sizes = {}
for _, key in ipairs(keys) do
  -- On a cluster, this fails for the keys of other masters.
  local size = redis.pcall('MEMORY', 'USAGE', key)
  if type(size) == 'number' then
    sizes[#sizes + 1] = { key, size }
  end
end
return { redis.call('DBSIZE'), sizes }
