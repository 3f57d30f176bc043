-- Count the delayed messages that workers have deferred. Those that are due first are read, and the rest are sampled.
-- KEYS: 1 the delayed set.
-- ARGV: 1 and 2 the headers with the reason and the place, 3 the first rank, 4 the most messages to read in order,
--   5 the most to sample, 6 the most bytes for each of these two parts, 7 the header with the end of a countdown,
--   which replaces an earlier place.
-- Returns 1 if the counts are estimates, and for each reason its name, its count and its earliest place or 0.
local function value_of(message, name, pattern)
  local _, last = string.find(message, '"' .. name .. '":', 1, true)
  return last and string.match(message, pattern, last + 1)
end
local places = {}
local function read(at_most, rank_of)
  local counts, done, bytes = {}, 0, 0
  while done < at_most and bytes < tonumber(ARGV[6]) do
    local rank = rank_of(done)
    local message = redis.call('ZRANGE', KEYS[1], rank, rank)[1]
    local reason = value_of(message, ARGV[1], '^ ?"(%l+)"')
    if reason then
      local place = tonumber(value_of(message, ARGV[2], '^ ?(%d+)') or 0)
      place = math.max(place, tonumber(value_of(message, ARGV[7], '^ ?(%d+)') or 0))
      counts[reason] = (counts[reason] or 0) + 1
      places[reason] = math.min(places[reason] or 2 ^ 53, place > 0 and place or 2 ^ 53)
    end
    done, bytes = done + 1, bytes + #message
  end
  return counts, done
end
local first = tonumber(ARGV[3])
local total = math.max(redis.call('ZCARD', KEYS[1]) - first, 0)
local exact, done = read(math.min(total, tonumber(ARGV[4])), function(n)
  return first + n
end)
local rest, max_samples = total - done, tonumber(ARGV[5])
-- Steps of the golden ratio are spread evenly wherever they stop.
local sampled, samples = read(math.min(rest, max_samples), function(n)
  return first + done + (rest <= max_samples and n or math.floor(rest * ((n + 1) * 0.6180339887 % 1)))
end)
local rows = {}
for reason, place in pairs(places) do
  local count = (exact[reason] or 0) + math.floor((sampled[reason] or 0) * rest / math.max(samples, 1))
  rows[#rows + 1] = { reason, count, place % 2 ^ 53 }
end
return { samples < rest and 1 or 0, rows }
