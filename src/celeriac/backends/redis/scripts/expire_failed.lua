-- Set the remaining lifetime of a chord, if it has failed.
-- KEYS: 1 the claim on the body (.c), then the chord's other keys. ARGV: 1 the TTL in ms.
if redis.call('GET', KEYS[1]) == 'failed' then
  for _, key in ipairs(KEYS) do
    redis.call('PEXPIRE', key, ARGV[1])
  end
end
