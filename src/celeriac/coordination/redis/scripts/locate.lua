-- ARGV: task ids. Returns the limit and ticket of each that is parked.
local found = {}
for _, task_id in ipairs(ARGV) do
  local alias = task_id .. ALIAS
  local tickets = redis.call('ZRANGEBYLEX', aliases, '[' .. alias, '(' .. alias .. '\255', 'LIMIT', 0, 10)
  table.insert(tickets, 1, task_id)
  for _, ticket in ipairs(tickets) do
    local name = redis.call('HGET', places, ticket)
    if name then
      found[#found + 1] = {name, ticket}
      break
    end
  end
end
return found
