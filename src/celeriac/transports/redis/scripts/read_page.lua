-- Read one page of messages, bounded in number and in bytes. It writes nothing, so a full server runs it.
-- KEYS: 1 a list, a sorted set or a hash.
-- ARGV: 1 LRANGE, ZSCAN or HSCAN, 2 the offset or the cursor, 3 the most messages, 4 the most bytes, then any texts of
--   which a message must contain one.
-- Returns the next offset or cursor ("0" at the end), the messages and bytes that were read, and the matches. Each is
--   followed by the number of messages behind it in a list, by its score, or by its field.
local command, cursor, max_count, max_bytes = ARGV[1], ARGV[2], tonumber(ARGV[3]), tonumber(ARGV[4])
local count, bytes, largest, found = 0, 0, 1, {}
local function visit(message, detail)
  count, bytes, largest = count + 1, bytes + #message, math.max(largest, #message)
  local is_match = #ARGV == 4
  for i = 5, #ARGV do
    is_match = is_match or string.find(message, ARGV[i], 1, true)
  end
  if is_match then
    found[#found + 1] = message
    found[#found + 1] = detail
  end
end
local length = command == 'LRANGE' and redis.call('LLEN', KEYS[1])
repeat
  -- Sizes are unknown until the messages have been read, so read a few at a time.
  local fitting = count == 0 and 1 or math.min(math.ceil((max_bytes - bytes) / largest), max_count - count)
  if length then
    local at = tonumber(cursor)
    -- Each LRANGE walks from the nearer end of the list, so it must read more in the middle of a long one.
    local step = math.min(fitting, 16 + math.floor(math.max(math.min(at, length - at), 0) / 100))
    for _, message in ipairs(redis.call('LRANGE', KEYS[1], at, at + step - 1)) do
      if bytes >= max_bytes then
        break
      end
      at = at + 1
      visit(message, length - at)
    end
    cursor = at < length and tostring(at) or '0'
  else
    local reply = redis.call(command, KEYS[1], cursor, 'COUNT', math.min(fitting, 16))
    local items, shift = reply[2], command == 'HSCAN' and 1 or 0
    for i = 1, #items, 2 do
      visit(items[i + shift], items[i + 1 - shift])
    end
    cursor = reply[1]
  end
until cursor == '0' or count >= max_count or bytes >= max_bytes
return { cursor, count, bytes, found }
