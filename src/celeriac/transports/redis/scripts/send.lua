-- Store messages atomically. Repeating a send has no effect.
-- KEYS: 1 the sender, then the keys that the messages refer to by index.
-- ARGV: 1 the number of this send, 2 the TTL of the sender in seconds, 3 what a full server does with it: "0" refuses
--   it, "1" accepts it because it replaces a held message, and "2" accepts it up to a margin. Then
--   nine for each message: its list (key index), its delayed set (key index or 0), its delay in ms, its
--   idempotency key (key index or 0), that key's TTL in seconds, the queue's max_length or 0, the key index of the
--   queue's ten lists and delayed set if it has a max_length, the priority, and the message.
-- Returns {"sent"}, {"known"} if this send is already stored, or {"full", the message's index, the queue's length}.
local sent = redis.call('GET', KEYS[1])
if sent and tonumber(sent) >= tonumber(ARGV[1]) then
  -- Write something, so that WAIT on the sender's new connection also waits for the earlier attempt to replicate.
  redis.call('EXPIRE', KEYS[1], ARGV[2])
  return { 'known' }
end
-- Tasks that send more than they consume must not grow the server until its host kills it.
local function is_within_margin()
  local info = redis.pcall('INFO', 'memory')
  if type(info) ~= 'string' then
    return true
  end
  local used, limit = tonumber(info:match('used_memory:(%d+)')), tonumber(info:match('\nmaxmemory:(%d+)'))
  return not (used and limit) or limit == 0 or used < limit + math.max(limit / 4, 64 * 2 ^ 20)
end
if ARGV[3] == '1' or (ARGV[3] == '2' and is_within_margin()) then
  -- Accept this send even when memory is full (see fetch.lua), because the message that caused it is removed next.
  redis.call('DEL', KEYS[1])
end
local time = redis.call('TIME')
local now = time[1] * 1000 + math.ceil(time[2] / 1000)
local last = #ARGV
local function push(list, message)
  redis.call('LPUSH', list, message)
end
-- parking.py replaces `last` and `push` here.
-- Redis does not undo a script, so a key of the wrong type must fail before any message is stored.
local checked = {}
for i = 13, last, 9 do
  local is_delayed = ARGV[i + 1] ~= '0'
  local key = KEYS[tonumber(ARGV[is_delayed and i + 1 or i])]
  checked[key] = checked[key] or redis.call(is_delayed and 'ZCARD' or 'LLEN', key)
end
local added = {}
for i = 4, last, 9 do
  local bound = tonumber(ARGV[i + 5])
  if bound > 0 then
    local first = tonumber(ARGV[i + 6])
    local length = added[first] or 0
    for k = first, first + 9 do
      length = length + redis.call('LLEN', KEYS[k])
    end
    length = length + redis.call('ZCARD', KEYS[first + 10])
    if length >= bound then
      return { 'full', (i - 4) / 9, length }
    end
    added[first] = (added[first] or 0) + 1
  end
end
for i = 4, last, 9 do
  local once = tonumber(ARGV[i + 3])
  if once == 0 or redis.call('SET', KEYS[once], '1', 'NX', 'EX', ARGV[i + 4]) then
    local delayed = tonumber(ARGV[i + 1])
    if delayed > 0 then
      redis.call('ZADD', KEYS[delayed], now + ARGV[i + 2], ARGV[i + 7] .. ARGV[i + 8])
    else
      push(KEYS[tonumber(ARGV[i])], ARGV[i + 8], (i - 4) / 9)
    end
  end
end
redis.call('SET', KEYS[1], ARGV[1], 'EX', ARGV[2])
return { 'sent' }
