-- The functions that all permit scripts share. `permit_scripts.py` defines the constants and describes the keys.
local function first_of(key)
  local first = redis.call('ZRANGE', key, 0, 0, 'WITHSCORES')
  return first[1], tonumber(first[2])
end

-- Return the size of a sorted set and its lowest score. For a small set, that takes one command, and the third
-- value lists its members and scores.
local function survey(key)
  local first = redis.call('ZRANGE', key, 0, 15, 'WITHSCORES')
  local all = #first < 32 and first
  return all and #all / 2 or redis.call('ZCARD', key), tonumber(first[2]) or math.huge, all
end

-- A full server checks only a script's first write, and accepts one that cannot allocate memory.
local function write_even_if_full() redis.call('ZREM', limits, '') end

local function is_first(waiting, position)
  local _, first_position = first_of(waiting)
  return not first_position or tonumber(position) <= first_position
end

-- Return the position at which a task is parked in a fair limit. `permits` describes the rule.
local function take_turn(number, ticket, band_end, key, had_turn)
  local _, runs, _, waiting, _, turns = keys_of(number)
  local function turn_at(position) return string.format('%s%016.0f', key, position) end
  local function first_score(command, from, to)
    return tonumber(redis.call(command, waiting, from, to, 'WITHSCORES', 'LIMIT', 0, 1)[2])
  end
  local first, position = first_score('ZRANGEBYSCORE', band_end - PRIORITY_BAND, band_end)
  if not first then
    if redis.call('EXISTS', waiting) == 0 then redis.call('UNLINK', turns) end
    position = band_end - PRIORITY_BAND / 2
  elseif had_turn then return first
  else
    local last = redis.call('ZREVRANGEBYLEX', turns, '(' .. turn_at(band_end), '[' .. turn_at(first), 'LIMIT', 0, 1)[1]
    if last then position = string.sub(last, #key + 1, #key + 16) + STRIDE
    else position = first_score('ZREVRANGEBYSCORE', first + NEXT_ROUND, first) + 1 end
  end
  redis.call('ZADD', turns, 0, turn_at(position) .. ticket)
  redis.call('HSET', runs, '\0' .. ticket, turn_at(position) .. ticket)
  return position
end

local function end_turn(number, ticket)
  local _, runs, _, _, _, turns = keys_of(number)
  local turn = redis.call('HGET', runs, '\0' .. ticket)
  if turn then
    redis.call('ZREM', turns, turn)
    redis.call('HDEL', runs, '\0' .. ticket)
  end
end

local function unindex(...)
  local members = {}
  for _, member in ipairs(redis.call('HMGET', indexed, ...)) do members[#members + 1] = member or nil end
  if members[1] then
    redis.call('ZREM', index, unpack(members))
    redis.call('HDEL', indexed, ...)
  end
  for _, ticket in ipairs({...}) do
    if string.find(ticket, ALIAS, 1, true) then redis.call('ZREM', aliases, ticket) end
  end
end

local function add_to_index(ticket, member)
  if redis.call('HSETNX', indexed, ticket, member) == 0 then
    unindex(ticket)
    redis.call('HSET', indexed, ticket, member)
  end
  redis.call('ZADD', index, 0, member)
  if string.find(ticket, ALIAS, 1, true) then redis.call('ZADD', aliases, 0, ticket) end
end

local function unpark(number, ticket)
  local _, _, _, waiting = keys_of(number)
  if redis.call('ZREM', waiting, ticket) == 0 then return false end
  end_turn(number, ticket)
  redis.call('HDEL', places, ticket)
  unindex(ticket)
  return true
end

local function drop_handoff(name, ticket, messages)
  redis.call('HDEL', messages, ticket)
  redis.call('SREM', handoffs, name .. '\0' .. ticket)
end

local function clear_provisional(ticket, runs)
  if redis.call('HGET', runs, ticket) == PROVISIONAL then redis.call('HDEL', runs, ticket) end
end

-- Remove a reservation. A hand-off of another message with this ticket stays: its place is not in that message.
-- Either way, the script can then write to a full server.
local function unreserve(name, number, ticket, place)
  local _, _, called, _, messages = keys_of(number)
  local message = redis.call('HGET', messages, ticket)
  if message and not (place and string.find(message, place, 1, true)) then
    write_even_if_full()
    return false
  end
  if redis.call('ZREM', called, ticket) == 0 then return false end
  if message then drop_handoff(name, ticket, messages) end
  return true
end

-- Remove a reservation together with its marks, and return whether there was one.
local function cancel_reservation(name, number, ticket, place)
  if not unreserve(name, number, ticket, place) then return false end
  local _, runs = keys_of(number)
  clear_provisional(ticket, runs)
  if redis.call('HGET', runs, '?' .. ticket) == INTERRUPTED then redis.call('HDEL', runs, '?' .. ticket) end
  return true
end

local function drop_permit(ticket, running, runs)
  redis.call('ZREM', running, ticket)
  redis.call('HDEL', runs, ticket, '?' .. ticket)
end

local function is_ordered(run) return run and string.sub(run, -1) == ORDERED_RUN end

local function keep_reserved(number, ticket, ttl)
  local _, _, called, _, messages = keys_of(number)
  if redis.call('HEXISTS', messages, ticket) == 0 then redis.call('ZADD', called, 'GT', now + ttl, ticket) end
end

-- Return the survey of the permits that remain.
local function expire_leases(number)
  local running, runs = keys_of(number)
  local count, first_end, all = survey(running)
  if first_end > now then return count, first_end, all end
  for _, ticket in ipairs(redis.call('ZRANGEBYSCORE', running, '-inf', now)) do
    local grace = redis.call('HGET', runs, '?' .. ticket)
    if grace then
      redis.call('ZADD', running, now + grace, ticket)
      redis.call('HDEL', runs, '?' .. ticket)
    else
      local keeps_turn = is_ordered(redis.call('HGET', runs, ticket))
      drop_permit(ticket, running, runs)
      if keeps_turn then
        keep_reserved(number, ticket, LOST_RUN_RESERVATION)
        redis.call('HSET', runs, '?' .. ticket, INTERRUPTED)
      end
    end
  end
  return survey(running)
end

local function sweep_by(name, time) redis.call('ZADD', limits, 'LT', time, name) end

-- After a refusal, the second value is true if the ticket is known to have no reservation.
local function reserve(name, number, capacity, ticket, position, ttl, confirm_within)
  local running, runs, called, waiting, messages = keys_of(number)
  local is_reserved = redis.call('ZSCORE', called, ticket)
  local is_provisional = is_reserved and redis.call('HGET', runs, ticket) == PROVISIONAL
  if is_provisional or not is_reserved then
    if not is_first(waiting, position) then return false, not is_reserved end
    local used = redis.call('ZCARD', running) + redis.call('ZCARD', called) - (is_provisional and 1 or 0)
    if used >= tonumber(capacity) then return false end
  end
  if redis.call('HEXISTS', messages, ticket) == 1 then return false end
  -- The mark must not replace the run of a task that sends itself again.
  local is_marked = confirm_within and not is_reserved and redis.call('HSETNX', runs, ticket, PROVISIONAL) == 1
  if is_marked or (confirm_within and is_provisional) then ttl = confirm_within
  elseif is_provisional then redis.call('HDEL', runs, ticket) end
  redis.call('ZADD', called, now + ttl, ticket)
  redis.call('ZADD', limits, 'NX', now + IDLE_SWEEP_AFTER, name)
  return true
end

-- Return false if another message has this ticket.
local function park(name, number, capacity, ticket, position, key, member, message, delay, marker, is_unreserved)
  local _, runs, called, waiting, messages = keys_of(number)
  if redis.call('HSETNX', places, ticket, name) == 0 then
    if not redis.call('ZSCORE', waiting, ticket) or redis.call('HGET', indexed, ticket) ~= member then return false end
    if not string.find(redis.call('HGET', messages, ticket) or marker, marker, 1, true) then return false end
    redis.call('HSET', messages, ticket, message)
    position, key = redis.call('ZSCORE', waiting, ticket), ''
  elseif redis.call('HSETNX', messages, ticket, message) == 0 then
    redis.call('HDEL', places, ticket)
    return false
  end
  local was_reserved = not is_unreserved and redis.call('ZREM', called, ticket) == 1
  if was_reserved then clear_provisional(ticket, runs) end
  if key ~= '' then position = take_turn(number, ticket, tonumber(position), key, was_reserved) end
  redis.call('ZADD', waiting, position, ticket)
  redis.call('HSET', runs, '', capacity)
  add_to_index(ticket, member)
  sweep_by(name, now + delay)
  return true
end

local function delete_if_unused(name, number)
  local running, runs, called, waiting, messages, turns = keys_of(number)
  if redis.call('EXISTS', running, called, waiting) > 0 then return false end
  redis.call('DEL', runs, messages, turns)
  redis.call('ZREM', limits, name)
  return true
end

local function route_of(name, list) return redis.sha1hex(name .. '\0' .. list) end

-- Queue a parked task if this is its last limit and its list is among `lists`. Return the end of its reservation.
local function publish(name, record, lists)
  local route, ttl, length, from = string.match(record, '^%[{"push":"(%x+) (%d+) (%d+)","envelope":{"delivery_tag":"()')
  for _, list in ipairs(route and lists or {}) do
    if route == route_of(name, list) then
      -- A queue's TTL counts from the time in the tag. It is formatted in halves, which fit a 32-bit server.
      local start = string.format('{"properties":{"delivery_tag":"%x%06x', math.floor(now / 2 ^ 24), now % 2 ^ 24)
      -- After an error, the task must still become a hand-off.
      local reply = redis.pcall('LPUSH', list, start .. string.sub(record, from, from + length - 1) .. '}}')
      return type(reply) == 'number' and now + ttl
    end
  end
end

-- A caller that has read the capacity and the number of stored messages passes them.
local function dispatch(name, number, out, expire, lists, capacity, stored)
  local _, runs, called, waiting, messages = keys_of(number)
  local holders, lease_end = expire_leases(number)
  local reserved, reservation_end = survey(called)
  local room = MAX_HANDOFFS
  local function hand_off(ticket, message)
    redis.call('ZADD', called, now + RESEND_AFTER, ticket)
    redis.call('SADD', handoffs, name .. '\0' .. ticket)
    out[#out + 1] = {name, ticket, message}
    room = room - 1
  end
  if reservation_end <= now then
    for _, ticket in ipairs(redis.call('ZRANGEBYSCORE', called, '-inf', now)) do
      local message = redis.call('HGET', messages, ticket)
      if message then
        if room > 0 then hand_off(ticket, message) end
      elseif expire or redis.call('HGET', runs, ticket) == PROVISIONAL then
        redis.call('ZREM', called, ticket)
        clear_provisional(ticket, runs)
      end
    end
    reserved, reservation_end = survey(called)
  end
  capacity = tonumber(capacity or redis.call('HGET', runs, '') or 0)
  stored = stored or redis.call('HLEN', messages)
  local published, reservations = {}, {}
  while holders + reserved < capacity and room > 0 and stored > #published do
    local popped, tickets = redis.call('ZPOPMIN', waiting, math.min(capacity - holders - reserved, room)), {}
    if not popped[1] then break end
    for at = 1, #popped, 2 do
      tickets[#tickets + 1] = popped[at]
      end_turn(number, popped[at])
    end
    redis.call('HDEL', places, unpack(tickets))
    unindex(unpack(tickets))
    for at, message in ipairs(redis.call('HMGET', messages, unpack(tickets))) do
      if message then
        -- The last task of a full round is handed off, because its confirmation starts the next round.
        local reserved_until = room > 1 and publish(name, message, lists)
        if reserved_until then
          room, published[#published + 1] = room - 1, tickets[at]
          table.insert(reservations, reserved_until)
          table.insert(reservations, tickets[at])
        else hand_off(tickets[at], message) end
        reserved, reservation_end = reserved + 1, math.min(reservation_end, reserved_until or now + RESEND_AFTER)
      end
    end
  end
  if published[1] then
    redis.call('HDEL', messages, unpack(published))
    redis.call('ZADD', called, unpack(reservations))
  end
  if holders + reserved == 0 then delete_if_unused(name, number)
  elseif stored == #published then redis.call('ZADD', limits, math.min(lease_end, now + IDLE_SWEEP_AFTER), name)
  else redis.call('ZADD', limits, math.min(lease_end, reservation_end, now + IDLE_SWEEP_AFTER), name) end
end

local function each_group(prefix, visit)
  local from = '[' .. prefix
  while true do
    local member = redis.call('ZRANGEBYLEX', index, from, '(' .. prefix .. '\255', 'LIMIT', 0, 1)[1]
    if not member then return end
    local group = string.sub(member, 1, string.find(member, '\0', 1, true) - 1)
    visit(group, member)
    from = '[' .. group .. '\1'
  end
end
