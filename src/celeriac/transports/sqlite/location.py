"""Parsing of the SQLite broker's URL."""

from pathlib import Path
from typing import Literal
from urllib.parse import parse_qsl

import msgspec

from celeriac.errors import BrokerError
from celeriac.internals.python import cached_property
from celeriac.transports.lease_timing import DEFAULT_LEASE_S
from celeriac.units import parse_duration

Durability = Literal["full", "relaxed"]

_PREFIX = "sqlite:///"
_LEASE_MIN_S = 0.5


class ParsedBrokerUrl(msgspec.Struct, frozen=True, dict=True):
    """The settings in an SQLite broker's URL.

    Attributes:
        durability: "full" survives a power failure, and "relaxed" only a process crash.
        lease_s: How long a consumer may be silent before its messages are redelivered. The minimum is 0.5.
    """

    path: Path
    durability: Durability = "full"
    lease_s: float = 10.0

    @cached_property
    def folder(self) -> Path:
        """The directory of each consumer's notification pipe and its file of running message ids."""
        return self.path.with_name(self.path.name + ".d")


def parse_url(url: str) -> ParsedBrokerUrl:
    """Parse `sqlite:///relative.db` or `sqlite:////absolute.db`, with optional `durability` and `lease` parameters.

    The path is not percent-decoded.

    Raises:
        BrokerError: If the URL has another form (BROKER-001).
    """
    path, _, query = url.removeprefix(_PREFIX).partition("?")
    options = dict(parse_qsl(query, keep_blank_values=True))
    durability = options.pop("durability", "full")
    try:
        lease_s = parse_duration(options.pop("lease", f"{DEFAULT_LEASE_S:g}s")).total_seconds()
    except ValueError:
        lease_s = 0.0
    has_path = url.startswith(_PREFIX) and bool(path.strip("/"))
    if not has_path or options or durability not in ("full", "relaxed") or lease_s < _LEASE_MIN_S:
        raise BrokerError(
            "BROKER-001",
            f'"{url}" is not a valid SQLite broker URL.',
            known=(
                "sqlite:///folder/broker.db",
                "sqlite:////absolute/broker.db",
                "?durability=full|relaxed",
                "?lease=10s",
            ),
            fix="write three slashes and a file path, four for an absolute one; the minimum lease is 500ms",
        )
    return ParsedBrokerUrl(Path(path).absolute(), "relaxed" if durability == "relaxed" else "full", lease_s)
