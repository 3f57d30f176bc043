-- Record the outcome of one header task of a chord, in the keys that stock Celery uses.
-- KEYS: 1 outcomes (.j), 2 the number of added tasks (.t), 3 the original size (.s), 4 task names (.d, since Celery
--   5.7), 5 the lock on the body (.c, since 5.7), 6 the header's structure, 7 the task's result, 8 its run, 9 the
--   chord in format 1, 10 the index of the size keys that were missing when an outcome arrived, 11 the index of
--   deadlines.
-- ARGV: 1 the task's name in the header, 2 its position, 3 the payload, 4 the task id as encoded in the payload, 5 "1"
--   if outcomes are ordered, 6 the TTL of an unfinished chord in ms (0: until it fires), 7 the TTL in ms of keys that
--   stock workers may leave behind, 8 the TTL of a lock in ms, 9 "1" if the payload is the task's stored result, 10
--   the run's line, 11 to 13 its generation, retries and deliveries, 14 the offset of the task id in every payload (a
--   return value may contain other ids).
-- Returns "former" if the chord needs convert.lua, "recorded" if a stored success overrides this outcome, "wait",
--   "fire" if this task is the last to finish, "refire" if every task had finished before, or "mend" if every task has
--   finished and the chord had failed (see lock_body.lua).
local parts, names, lock, ordered = KEYS[1], KEYS[4], KEYS[5], ARGV[5] == '1'
local count = ordered and 'ZCARD' or 'LLEN'
redis.call('HDEL', KEYS[9], '') -- lets the script run when memory is full; see write.lua
local holder = redis.call('GET', lock)
if holder == 'done' then
  return 'wait'
end
local counts, is_added = true, false
local on_record, run = unpack(redis.call('MGET', KEYS[7], KEYS[8]))
if on_record and ARGV[9] ~= '1' then
  local state_before, line_before, g, r, d = '', '', 0, 0, 0
  if run then
    state_before, line_before, g, r, d = unpack(cjson.decode(run))
  end
  if state_before == 'SUCCESS' or on_record:sub(1, 20) == '{"status": "SUCCESS"' then
    return 'recorded'
  elseif ARGV[10] ~= '' and line_before == ARGV[10] then
    local theirs = { g, r, d }
    for n = 1, 3 do
      local mine = tonumber(ARGV[10 + n])
      if theirs[n] ~= mine then
        counts = theirs[n] < mine
        break
      end
    end
  end
end
if counts then
  local is_new = redis.call('SADD', names, ARGV[1]) == 1
  local known, state_at
  -- Workers of Celery 5.5 and 5.6 add an outcome without adding its name, so compare the counts.
  if ARGV[4] ~= '' and (not is_new or redis.call('SCARD', names) <= redis.call(count, parts)) then
    local there = ordered and redis.call('ZRANGEBYSCORE', parts, ARGV[2], ARGV[2]) or redis.call('LRANGE', parts, 0, -1)
    for _, part in ipairs(there) do
      local last = ARGV[14] + #ARGV[4] - 1
      if part:sub(ARGV[14], last) == ARGV[4] then
        known, state_at = part, last
        break
      end
    end
  end
  -- With every serializer, the state follows the id.
  local state = known and known:sub(state_at, state_at + 12) or ''
  local had_failed = state:find('FAILURE', 1, true) or state:find('REVOKED', 1, true)
  if had_failed then
    if ordered then
      redis.call('ZREM', parts, known)
    else
      redis.call('LREM', parts, 1, known)
    end
  end
  if had_failed or (is_new and not known) then
    is_added = not had_failed
    if ordered then
      local payload = ARGV[3]
      while redis.call('ZSCORE', parts, payload) do
        payload = payload .. ' ' -- the header contains the same frozen signature twice
      end
      redis.call('ZADD', parts, ARGV[2], payload)
    else
      redis.call('RPUSH', parts, ARGV[3])
    end
  end
end
for k = 1, 3 do
  if ARGV[6] == '0' then
    persist(KEYS[11], KEYS[k]) -- stock workers set the same TTL as for results
  else
    expire(KEYS[11], KEYS[k], ARGV[6])
  end
end
expire(KEYS[11], names, ARGV[7])
if redis.call('PTTL', KEYS[6]) >= 0 or redis.call('ZSCORE', KEYS[11], KEYS[6]) then
  expire(KEYS[11], KEYS[6], ARGV[7])
end
local size = redis.call('GET', KEYS[3])
local arrived = redis.call(count, parts)
size = size and size + (redis.call('GET', KEYS[2]) or 0)
if not size then
  if redis.call('EXISTS', KEYS[9]) == 1 then
    return 'former'
  end
  local now = redis.call('TIME')[1]
  redis.call('ZADD', KEYS[10], now, KEYS[3])
  redis.call('ZREMRANGEBYSCORE', KEYS[10], '-inf', now - ARGV[7] / 1000)
  redis.call('PEXPIRE', KEYS[10], ARGV[7])
  return 'wait'
elseif arrived < size then
  return 'wait'
end
redis.call('ZREM', KEYS[10], KEYS[3])
if holder == 'failed' then
  return 'mend'
elseif holder and holder ~= 'celeriac:' .. ARGV[1] then
  return 'wait'
end
-- A redelivery of this task takes the lock again.
redis.call('SET', lock, 'celeriac:' .. ARGV[1], 'PX', ARGV[8])
return is_added and arrived == size and 'fire' or 'refire'
