"""Reads that cannot harm a Redis server: messages in bounded pages, and many small values in one request."""

import json
from collections.abc import Iterator, Sequence
from itertools import batched
from pathlib import Path
from typing import Any, Literal, NamedTuple

from celeriac.connections.scripts import LuaScript, read_script
from celeriac.pending.search_limits import PAGE_BYTES, SearchMeter
from celeriac.transports.redis.client import Client
from celeriac.transports.redis.keys import KeyNames

SCRIPTS_FOLDER = Path(__file__).with_name("scripts")
_READ_PAGE = read_script(SCRIPTS_FOLDER / "read_page.lua")
_READ_MANY = LuaScript(
    """
local replies = {}
for i, command in ipairs(cjson.decode(ARGV[1])) do
  replies[i] = redis.call(command[1], KEYS[i], unpack(command, 2))
end
return replies
"""
)
PAGE_MESSAGES = 1000
_COMMANDS_PER_REQUEST = 1000
#: The server has one thread, so the caller compares longer lists of texts itself.
_MAX_SERVER_TEXTS = 8

#: The command that reads a list, a sorted set or a hash.
type PageCommand = Literal["LRANGE", "ZSCAN", "HSCAN"]


class Page(NamedTuple):
    """Some messages of one key.

    Attributes:
        cursor: Where the next page starts, or 0 after the last one.
        entries: Each message with the number of messages ahead of it in its list, its score, or its field.
    """

    cursor: int
    entries: list[tuple[bytes, Any]]


class MessagePager:
    """Reads the pages of one search.

    A list is read from its newest message, so that concurrent sends and fetches cannot move a message out of the
    unread range. A message can be read twice.

    Args:
        containing: The server may omit the messages that contain none of these.
        size: The most messages that one page reads.
    """

    def __init__(self, server: Client, containing: Sequence[bytes] = (), size: int = PAGE_MESSAGES) -> None:
        self._server = server
        texts = containing if len(containing) <= _MAX_SERVER_TEXTS else ()
        self._arguments: list[bytes | int] = [size, PAGE_BYTES, *texts]
        self._meter = SearchMeter()

    def read(self, command: PageCommand, key: str, cursor: int) -> Page:
        """Read one page, or raise `SearchStopped`."""
        self._meter.check()
        following, count, size_bytes, flat = self._server.run_script(
            _READ_PAGE, [key], (command, cursor, *self._arguments)
        )
        self._meter.add_page(count, size_bytes)
        return Page(int(following), list(zip(flat[::2], flat[1::2], strict=True)))

    def pages(self, command: PageCommand, key: str) -> Iterator[Page]:
        """Yield all pages of a key."""
        yield (page := self.read(command, key, 0))
        while page.cursor:
            yield (page := self.read(command, key, page.cursor))

    def entries(self, command: PageCommand, key: str) -> Iterator[tuple[bytes, Any]]:
        """Yield the entries of all pages of a key."""
        for page in self.pages(command, key):
            yield from page.entries


def read_many(server: Client, keys: KeyNames, commands: Sequence[Sequence[str]]) -> list[Any]:
    """Run commands that each read one small key. Outside a cluster, a provider counts them as one request."""
    if keys.spans_multiple_servers:
        return server.run_pipeline(commands)
    replies: list[Any] = []
    for batch in batched(commands, _COMMANDS_PER_REQUEST):
        without_keys = json.dumps([[name, *arguments] for name, _, *arguments in batch])
        replies += server.run_script(_READ_MANY, [command[1] for command in batch], (without_keys,))
    return replies
