-- ARGV: name, ticket, optional place. Returns hand-offs.
local out = {}
if cancel_reservation(ARGV[1], 1, ARGV[2], ARGV[3]) then dispatch(ARGV[1], 1, out) end
return out
