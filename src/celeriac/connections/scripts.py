"""Lua scripts for Redis, and the encoding of their calls."""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from pathlib import Path

from celeriac.connections.resp import Argument, encode_arguments, encode_arguments_as_bytes

#: When Redis is out of memory it checks only a script's first write, and rejects it if it could allocate memory. This
#: prefix is a write that changes nothing, on a key that the script declares. Leases and limits are small, and workers
#: need them to drain the queues.
ALSO_WHEN_FULL = """do
  local ttl = redis.call('PTTL', KEYS[1])
  if ttl < 0 then redis.call('PERSIST', KEYS[1]) else redis.call('PEXPIRE', KEYS[1], ttl) end
end
"""
#: ElastiCache Serverless refuses a request with more than 3,999 arguments. This leaves room for the command's own.
MAX_ARGUMENTS = 3990
_MAX_REQUEST_BYTES = 4 * 1024 * 1024
#: Restores the arguments that `fit_arguments` has joined.
_UNPACK = r"""local ARGV = (function(joined)
  local arguments, at = {}, 1
  while at <= #joined do
    local _, last, size = string.find(joined, '(%d+)\r\n', at)
    arguments[#arguments + 1] = string.sub(joined, last + 1, last + size)
    at = last + size + 3
  end
  return arguments
end)(ARGV[1])
"""
_EVALSHA = b"$7\r\nEVALSHA\r\n$40\r\n%b\r\n"


class LuaScript:
    """A Lua script, with its source (`text`) and the hash that EVALSHA uses (`sha`)."""

    def __init__(self, text: str) -> None:
        self.text = text.encode()
        self.sha = hashlib.sha1(self.text, usedforsecurity=False).hexdigest().encode()


class EncodedScriptKeys:
    """A script's keys, encoded once for use in many calls."""

    def __init__(self, keys: Sequence[str]) -> None:
        self.first = keys[0]
        self.count = len(keys)
        self.wire = encode_arguments_as_bytes((self.count, *keys))


def split_into_requests[T](
    items: Iterable[T], size_of: Callable[[T], int] = lambda _: 0, most: int = MAX_ARGUMENTS
) -> list[list[T]]:
    """Split items that need not be sent atomically, by their number and their size in bytes."""
    requests: list[list[T]] = []
    free_bytes = 0
    for item in items:
        if not requests or len(requests[-1]) >= most or size_of(item) > free_bytes:
            requests.append([])
            free_bytes = _MAX_REQUEST_BYTES
        requests[-1].append(item)
        free_bytes -= size_of(item)
    return requests


def fit_arguments(
    script: LuaScript, key_count: int, arguments: Sequence[Argument]
) -> tuple[LuaScript, Sequence[Argument]]:
    """Return an equivalent call with one argument, if this one has too many. It remains one atomic request.

    Keys cannot be joined, so callers must limit their number.
    """
    if key_count + len(arguments) <= MAX_ARGUMENTS:
        return script, arguments
    return _with_unpacking(script), [encode_arguments_as_bytes(arguments)]


@cache
def _with_unpacking(script: LuaScript) -> LuaScript:
    return LuaScript(_UNPACK + script.text.decode())


def encode_script_call(
    script: LuaScript,
    keys: Sequence[str] | EncodedScriptKeys,
    arguments: Sequence[Argument],
    *,
    is_new: bool = False,
) -> bytes:
    """Encode an EVALSHA command, or with `is_new` an EVAL command for a server that has not cached the script."""
    packed = keys if isinstance(keys, EncodedScriptKeys) else EncodedScriptKeys(keys)
    script, arguments = fit_arguments(script, packed.count, arguments)
    count = b"*%d\r\n" % (3 + packed.count + len(arguments))
    command = encode_arguments_as_bytes((b"EVAL", script.text)) if is_new else _EVALSHA % script.sha
    return b"".join((count, command, packed.wire, *encode_arguments(arguments)))


def read_script(path: Path) -> LuaScript:
    """Read a script from a `.lua` file."""
    return LuaScript(path.read_text())
