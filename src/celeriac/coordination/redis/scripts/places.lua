-- ARGV: tickets. Returns for each the limit at which it is parked, or nil.
return redis.call('HMGET', places, unpack(ARGV))
