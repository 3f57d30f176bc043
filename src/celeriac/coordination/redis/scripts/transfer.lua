-- Two limits for each transfer. ARGV: sweep delay, then for each: source, target, ticket, message, the digest of
-- the message that the first ticket must have or nothing, count, tickets.
local applied, at = {}, 2
for number = 1, limit_count / 2 do
  local source, target, ticket, message, expected, count = unpack(ARGV, at, at + 5)
  local _, _, _, waiting, messages = keys_of(number * 2 - 1)
  local _, target_runs, target_called, _, target_messages = keys_of(number * 2)
  local first, last = at + 6, at + 5 + count
  at, applied[number] = last + 1, 1
  for each = first, last do
    if not redis.call('ZSCORE', waiting, ARGV[each]) then applied[number] = 0 end
  end
  if expected ~= '' and redis.sha1hex(redis.call('HGET', messages, ARGV[first]) or '') ~= expected then
    applied[number] = 0
  end
  if applied[number] == 1 then
    for each = first, last do
      unpark(number * 2 - 1, ARGV[each])
      redis.call('HDEL', messages, ARGV[each])
    end
    redis.call('ZADD', target_called, now + RESEND_AFTER, ticket)
    redis.call('HSET', target_messages, ticket, message)
    redis.call('HSET', target_runs, '', 0)
    redis.call('SADD', handoffs, target .. '\0' .. ticket)
    sweep_by(target, now + RESEND_AFTER)
    if not delete_if_unused(source, number * 2 - 1) then redis.call('ZADD', limits, now + ARGV[1], source) end
  end
end
return applied
