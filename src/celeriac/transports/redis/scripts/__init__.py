"""The Lua scripts of the Redis broker. Each one changes the state of messages atomically."""

from pathlib import Path

from celeriac.connections.scripts import read_script

_HERE = Path(__file__).parent

SEND = read_script(_HERE / "send.lua")
PUSH = read_script(_HERE / "push.lua")
FETCH = read_script(_HERE / "fetch.lua")
FENCE = read_script(_HERE / "fence.lua")
ACK = read_script(_HERE / "ack.lua")
GIVE_BACK = read_script(_HERE / "give_back.lua")
MOVE = read_script(_HERE / "move.lua")
DECLARE = read_script(_HERE / "declare.lua")
PURGE = read_script(_HERE / "purge.lua")
INTRODUCE = read_script(_HERE / "introduce.lua")
RENEW = read_script(_HERE / "renew.lua")
RENEW_BINDING = read_script(_HERE / "renew_binding.lua")
REAP = read_script(_HERE / "reap.lua")
ADD_RUN_ID = read_script(_HERE / "add_run_id.lua")
RIPEN = read_script(_HERE / "ripen.lua")
RELEASE_DUE = read_script(_HERE / "release_due.lua")
RESTORE_STOCK = read_script(_HERE / "restore_stock.lua")
REVOKE_HELD = read_script(_HERE / "revoke_held.lua")
WITHDRAW = read_script(_HERE / "withdraw.lua")
