-- Make delayed messages ready before they are due, and return their number.
-- KEYS: the queue's ten lists and its delayed set. ARGV: 1 the maximum number of messages.
-- Each is marked, so that a worker that fetches it delays it again.
local mark = '{"celeriac-early":true,'
local parked = redis.call('ZRANGE', KEYS[11], 0, ARGV[1] - 1)
for _, message in ipairs(parked) do
  local raw = message:sub(2)
  if raw:sub(1, 2) == '{"' and raw:sub(1, #mark) ~= mark then
    raw = mark .. raw:sub(2)
  end
  redis.call('LPUSH', KEYS[1 + tonumber(message:sub(1, 1))], raw)
  redis.call('ZREM', KEYS[11], message)
end
return #parked
