"""Tracks which limits the running workers enforce, because two versions of a plan can coexist during a deploy.

Workers share one document, which maps each declaration to its expiry.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple

import msgspec

from celeriac.coordination import ABSENT
from celeriac.errors import CoordinationError
from celeriac.flow.context import FlowContext

_TTL_S = 30.0
#: How long before their expiry an idle worker renews its declarations.
_MARGIN_S = 12.0
#: Declared by every worker that sweeps the store.
_ANY_WORKER = "worker"


class Declarations(NamedTuple):
    """The limits of all live workers, and the time until one expires or this worker must renew its own."""

    names: set[str]
    valid_s: float


def announce_worker_limits(context: FlowContext, families: Collection[str]) -> Declarations:
    """Renew this worker's declarations when they are half expired, and return those of all live workers."""
    key = context.names.document_key("declared")
    now = context.clock.now()
    found = context.store.load_document(key)
    live = _unexpired_declarations(found.value if found else None, now)
    own = {*families, _ANY_WORKER}
    if any(live.get(name, 0.0) < now + _TTL_S / 2 for name in own):
        live |= dict.fromkeys(own, now + _TTL_S)
        if not context.store.compare_and_swap(
            key, found.version if found else ABSENT, msgspec.json.encode(live)
        ):
            # Another worker was faster, so the next sweep tries again.
            return Declarations(set(live), 0.0)
    ends_at = min(expiry - _MARGIN_S if name in own else expiry for name, expiry in live.items())
    return Declarations(set(live), ends_at - now)


def is_any_worker_sweeping_store(context: FlowContext) -> bool:
    """Return whether a worker is sweeping this process's coordination store."""
    with suppress(CoordinationError):
        reader = context.overrides.reader.get()
        value = reader.read(context.names.document_key("declared"))
        return _ANY_WORKER in _unexpired_declarations(value, reader.clock.now())
    return False


def _unexpired_declarations(value: bytes | None, now: float) -> dict[str, float]:
    expiries = msgspec.json.decode(value, type=dict[str, float]) if value else {}
    return {name: expiry for name, expiry in expiries.items() if expiry > now}
