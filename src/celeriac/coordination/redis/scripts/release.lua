-- ARGV: reservation time, number of limits, then for each: name, number of permits, their tickets, their runs. KEYS
-- ends with the broker's lists to which it may publish. An empty run stands for the ticket's reservation. Returns
-- hand-offs.
local ttl, out, at, lists = ARGV[1], {}, 3, {unpack(KEYS, 7 + ARGV[2] * 6)}
for number = 1, ARGV[2] do
  local name, count = ARGV[at], ARGV[at + 1]
  local running, runs, _, _, messages = keys_of(number)
  local found, tickets, fields = redis.call('HMGET', runs, '', unpack(ARGV, at + 2, at + 1 + count)), {}, {}
  for each = 2, #found do
    if found[each] == ARGV[at + count + each] then
      table.insert(tickets, ARGV[at + each])
      table.insert(fields, ARGV[at + each])
      table.insert(fields, '?' .. ARGV[at + each])
    end
  end
  if tickets[1] then
    redis.call('ZREM', running, unpack(tickets))
    redis.call('HDEL', runs, unpack(fields))
  else write_even_if_full() end
  for each = 2, #found do
    if ARGV[at + count + each] == '' then cancel_reservation(name, number, ARGV[at + each]) end
  end
  for _, ticket in ipairs(ttl ~= '0' and tickets or {}) do keep_reserved(number, ticket, ttl) end
  local stored = redis.call('HLEN', messages)
  if stored > 0 then dispatch(name, number, out, false, lists, found[1], stored) else delete_if_unused(name, number) end
  at = at + 2 + 2 * count
end
return out
