"""Starts on Redis.

Each has a mark, which is 1 for a redelivery or else 0, followed by the run and the holder. The mark of an ended start
has only that digit. One hash has a plan's copies, and one sorted set lists them as "HOLDER KEY".
"""

from collections.abc import Callable, Sequence
from typing import Any, Literal

from celeriac.connections.resp import Argument
from celeriac.connections.scripts import ALSO_WHEN_FULL, LuaScript
from celeriac.coordination.redis.permit_scripts import to_ms
from celeriac.coordination.starts import ENDED_KEPT, PAGE_SIZE, Start

#: The KEYS of every script are the copies, the list and, if it is about one start, its mark. ARGV[1] is then its key.
_READ_MARK = (
    ALSO_WHEN_FULL
    + """
local mark = redis.call('GET', KEYS[3]) or ''
local run, holder = mark:sub(2, 17), mark:sub(18)
local function unlist() redis.call('ZREM', KEYS[2], holder .. ' ' .. ARGV[1]) end
local function list(flag_and_run, new_holder)
  unlist()
  redis.call('SET', KEYS[3], flag_and_run .. new_holder)
  redis.call('ZADD', KEYS[2], 0, new_holder .. ' ' .. ARGV[1])
end
"""
)

#: ARGV: key, 1 for a redelivery, run, holder, copy. Returns 1 or 0.
_ADD = LuaScript(
    _READ_MARK
    + """
if mark ~= '' and run ~= ARGV[3] and (ARGV[2] == '1' or mark:sub(1, 1) == '1') then return 0 end
list(ARGV[2] .. ARGV[3], ARGV[4])
redis.call('HSET', KEYS[1], ARGV[1], ARGV[5])
return 1
"""
)

_LENGTH_OF_MARK = LuaScript("return redis.call('STRLEN', KEYS[3])")

#: ARGV: key, ttl in ms.
_END = LuaScript(
    _READ_MARK
    + """
if run == '' then return end
unlist()
redis.call('HDEL', KEYS[1], ARGV[1])
redis.call('SET', KEYS[3], mark:sub(1, 1), 'PX', ARGV[2])
"""
)

#: ARGV: key, run.
_DISCARD = LuaScript(
    _READ_MARK
    + """
if run ~= ARGV[2] then return end
unlist()
redis.call('HDEL', KEYS[1], ARGV[1])
redis.call('DEL', KEYS[3])
"""
)

#: ARGV: key, old holder, new holder. Returns 1 or 0.
_TAKE_OVER = LuaScript(
    _READ_MARK
    + """
if holder ~= ARGV[2] and holder ~= ARGV[3] then return 0 end
list(mark:sub(1, 17), ARGV[3])
return 1
"""
)

#: Skips from each holder to the next. "!" is the character that follows the space.
_HOLDERS = LuaScript("""
local holders, from = {}, '-'
while true do
  local entry = redis.call('ZRANGEBYLEX', KEYS[2], from, '+', 'LIMIT', 0, 1)[1]
  if not entry then return holders end
  holders[#holders + 1] = entry:match('^[^ ]*')
  from = '[' .. holders[#holders] .. '!'
end
""")

#: ARGV: holder, limit. Returns keys.
_KEYS_OF_HOLDER = LuaScript("""
local entries = redis.call('ZRANGEBYLEX', KEYS[2], '[' .. ARGV[1] .. ' ', '(' .. ARGV[1] .. '!', 'LIMIT', 0, ARGV[2])
for at, entry in ipairs(entries) do entries[at] = entry:sub(#ARGV[1] + 2) end
return entries
""")

#: ARGV: key. Returns whether it is a redelivery, the run, the holder and the copy.
_LOAD = LuaScript("""
local mark = redis.call('GET', KEYS[3]) or ''
return {mark:sub(1, 1), mark:sub(2, 17), mark:sub(18), redis.call('HGET', KEYS[1], ARGV[1]) or ''}
""")


class RedisStartStore:
    """Implements `StartStore` with the script runner and the key names of a `RedisCoordination`."""

    def __init__(
        self,
        run_script: Callable[[LuaScript, Sequence[str], Sequence[Argument]], Any],
        redis_key: Callable[[str, str], str],
        plan: str,
    ) -> None:
        self._run_script = run_script
        self._redis_key = redis_key
        self._plan = plan
        self._keys = [redis_key("start-copies", plan), redis_key("start-holders", plan)]

    def add(self, start: Start) -> bool:
        return bool(self._run(_ADD, start.key, int(start.is_redelivery), start.run, start.holder, start.copy))

    def state(self, key: str) -> Literal["running", "ended"] | None:
        length = self._run(_LENGTH_OF_MARK, key)
        if not length:
            return None
        return "ended" if length == 1 else "running"

    def end(self, key: str) -> None:
        self._run(_END, key, to_ms(ENDED_KEPT))

    def discard(self, key: str, run: str) -> None:
        self._run(_DISCARD, key, run)

    def holders(self) -> set[str]:
        return {holder.decode() for holder in self._run_script(_HOLDERS, self._keys, ())}

    def held_by(self, holder: str, limit: int = PAGE_SIZE) -> list[Start]:
        starts = []
        for key in map(bytes.decode, self._run_script(_KEYS_OF_HOLDER, self._keys, (holder, limit))):
            flag, run, current_holder, copy = self._run(_LOAD, key)
            if current_holder.decode() == holder:
                starts.append(Start(key, holder, run.decode(), flag == b"1", copy))
        return starts

    def take_over(self, start: Start, holder: str) -> bool:
        return bool(self._run(_TAKE_OVER, start.key, start.holder, holder))

    def delete_expired(self) -> bool:
        return False

    def _run(self, script: LuaScript, key: str, *arguments: Argument) -> Any:
        mark = self._redis_key("start", f"{self._plan}{key}")
        return self._run_script(script, [*self._keys, mark], (key, *arguments))
