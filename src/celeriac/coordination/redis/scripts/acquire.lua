-- ARGV: name, capacity, ticket, position, place, run, ttl, dead run, alias. KEYS may end with a document. Returns
-- the permit's ticket or '', the rival, and the document's value.
local name, capacity, ticket, position, place, run, ttl, dead_run, alias = unpack(ARGV)
local running, runs, called, waiting = keys_of(1)
local document = KEYS[13] and redis.call('HGET', KEYS[13], 'value') or false
local was_reserved = unreserve(name, 1, ticket, place)
local holders, _, all = expire_leases(1)
-- The task's own lease may just have become a reservation.
if is_ordered(run) and not was_reserved then was_reserved = unreserve(name, 1, ticket, place) end
local is_running = not all and redis.call('ZSCORE', running, ticket)
for at = 1, all and #all or 0, 2 do is_running = is_running or all[at] == ticket end
-- Otherwise the field can only mark the reservation as provisional, and both outcomes overwrite it.
local rival = is_running and redis.call('HGET', runs, ticket)
local takes_over = rival == dead_run
if takes_over then
  drop_permit(ticket, running, runs)
  rival, holders = false, holders - 1
end
local is_next = was_reserved or takes_over
local function is_kept_for_another()
  if is_ordered(run) then return redis.call('EXISTS', called) == 1 end
  return capacity == '1' and redis.call('ZCOUNT', called, now + LOST_RUN_RESERVATION + 1000, '+inf') > 0
end
if not is_next and not is_kept_for_another() then is_next = is_first(waiting, position) end
if not is_next or holders >= tonumber(capacity) then
  if redis.call('EXISTS', waiting) == 1 then redis.call('HSET', runs, '', capacity) end
  if was_reserved and not rival then
    redis.call('ZADD', called, now + RESEND_AFTER, ticket)
    redis.call('HSET', runs, ticket, PROVISIONAL)
  end
  return {'', rival or '', document}
end
local holder = rival and alias or ticket
redis.call('ZADD', running, now + ttl, holder)
redis.call('HSET', runs, holder, run, '?' .. holder, math.floor(ttl / 2), '', capacity)
sweep_by(name, now + ttl)
return {holder, rival or '', document}
