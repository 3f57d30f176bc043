-- Remove waiting messages from a queue, and put revoked or edited replacements in its delayed set.
-- KEYS: 1 the delayed set, 2 the list that holds the messages, omitted if they are in the delayed set.
-- ARGV: 1 the delay of the replacements in ms, 2 and 3 the range of the list to search, then two for each
--   message: the original and the replacement.
-- Returns the one-based positions of the messages that were still there.
redis.call('ZREM', KEYS[1], '') -- lets the script run when memory is full; see fetch.lua
local wanted, taken = {}, {}
for i = 4, #ARGV, 2 do
  wanted[ARGV[i]] = i
end
if KEYS[2] then
  local from = tonumber(ARGV[2])
  for offset, message in ipairs(redis.call('LRANGE', KEYS[2], from, ARGV[3])) do
    local i = wanted[message]
    if i then
      redis.call('LSET', KEYS[2], from + offset - 1, '')
      taken[#taken + 1] = i
    end
  end
  if #taken > 0 then
    redis.call('LREM', KEYS[2], #taken, '')
  end
else
  for message, i in pairs(wanted) do
    if redis.call('ZREM', KEYS[1], message) == 1 then
      taken[#taken + 1] = i
    end
  end
end
local time = redis.call('TIME')
local now = time[1] * 1000 + math.ceil(time[2] / 1000)
for place, i in ipairs(taken) do
  redis.call('ZADD', KEYS[1], now + ARGV[1], ARGV[i + 1])
  taken[place] = (i - 2) / 2
end
return taken
