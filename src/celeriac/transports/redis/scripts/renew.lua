-- Renew a consumer's leases on some queues, unless its messages were already requeued, and find expired leases.
-- KEYS: 13 for each queue: leases, the time of the last renewal by any consumer, delayed, the ten lists.
-- ARGV: 1 the consumer, 2 the lease in ms, 3 `LeaseTiming.outage_after_s` in ms, then for each queue "1" if its lease is new.
-- Returns {1 if all leases are valid, 1 if a message is ready or due, then for each expired lease the queue's zero-based
--   position, the consumer and the expiry time}.
redis.call('ZREM', KEYS[1], '') -- lets the script run when memory is full; see fetch.lua
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local outage = tonumber(ARGV[3])
local reply = { 1, 0 }
for q = 0, #KEYS / 13 - 1 do
  local k = q * 13
  local leases, renewed = KEYS[k + 1], KEYS[k + 2]
  -- No consumer can renew during an outage. A period without renewals therefore uses up at most `outage` of each lease:
  -- live consumers have time to reconnect, and the leases of dead ones still expire.
  local gap = now - tonumber(redis.call('GET', renewed) or now - ARGV[2])
  if gap < 0 or gap > outage then
    local all = redis.call('ZRANGE', leases, 0, -1, 'WITHSCORES')
    for i = 1, #all, 2 do
      -- Extend by at most a full lease, because the gap can also be a jump of the server's clock.
      local ends = math.min(all[i + 1] + gap - outage, now + ARGV[2])
      if gap < 0 or ends > tonumber(all[i + 1]) then
        redis.call('ZADD', leases, ends, all[i])
      end
    end
  end
  redis.call('SET', renewed, string.format('%.0f', now), 'PX', 86400000)
  if ARGV[4 + q] == '1' or redis.call('ZSCORE', leases, ARGV[1]) then
    redis.call('ZADD', leases, now + ARGV[2], ARGV[1])
  else
    reply[1] = 0
  end
  local over = redis.call('ZRANGEBYSCORE', leases, '-inf', now, 'WITHSCORES')
  for i = 1, #over, 2 do
    reply[#reply + 1] = { q, over[i], over[i + 1] }
  end
  if reply[2] == 0 then
    local is_ready = redis.call('EXISTS', unpack(KEYS, k + 4, k + 13)) > 0
    reply[2] = (is_ready or redis.call('ZCOUNT', KEYS[k + 3], '-inf', now) > 0) and 1 or 0
  end
end
return reply
