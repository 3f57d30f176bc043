-- Returns for each limit the index member of its first parked task, or ''.
local found = {}
for number = 1, limit_count do
  local _, _, _, waiting = keys_of(number)
  local ticket = first_of(waiting)
  found[number] = ticket and redis.call('HGET', indexed, ticket) or ''
end
return found
