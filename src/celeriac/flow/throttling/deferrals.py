"""Records that a breaker or a rate has deferred an `ordered` call, so that reports can say what its key waits for.

The call's message has the same fact, but some brokers cannot show a delayed message. Only reports read these notes.
"""

from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from itertools import batched
from typing import Literal

from celeriac.coordination.documents import AT_ONCE, overwrite_document
from celeriac.errors import CoordinationError, NotNow
from celeriac.flow.context import FlowContext
from celeriac.flow.exceptions import deferral_reason
from celeriac.flow.identity import short_sha256_digest
from celeriac.flow.messages import ticket_of
from celeriac.message import TaskMessage

type Throttle = Literal["breaker", "rate"]
THROTTLES: tuple[Throttle, ...] = ("breaker", "rate")
#: A note outlasts its wait by this much, because the message is sent after it.
_MARGIN = timedelta(seconds=30)
#: Nobody knows how long a breaker will stay open.
_PARKED_TTL = timedelta(days=7)
_CHUNK = 1000


def note_deferral(context: FlowContext, message: TaskMessage, refusal: NotNow | None) -> None:
    """Record that a breaker or a rate has deferred a call, or that it no longer does. An outage is ignored."""
    if refusal is not None and (reason := deferral_reason(refusal)) in THROTTLES:
        value = reason.encode()
        ttl = _PARKED_TTL if reason == "breaker" else refusal.wait + _MARGIN
    elif message.blocked in THROTTLES:
        value = b""
        ttl = AT_ONCE
    else:
        return
    with suppress(CoordinationError):
        overwrite_document(context.store, _note_key(context, ticket_of(message)), value, ttl)


def read_deferrals(context: FlowContext, tickets: Sequence[str]) -> dict[str, Throttle]:
    """Return what has deferred each of these calls, omitting the others. Raises `CoordinationError` in an outage."""
    by_value = {throttle.encode(): throttle for throttle in THROTTLES}
    deferrals = {}
    for chunk in batched(tickets, _CHUNK):
        notes = context.store.load_documents([_note_key(context, ticket) for ticket in chunk])
        for ticket, note in zip(chunk, notes, strict=True):
            if note is not None and note.value in by_value:
                deferrals[ticket] = by_value[note.value]
    return deferrals


def _note_key(context: FlowContext, ticket: str) -> str:
    return context.names.document_key(f"deferred:{short_sha256_digest(ticket)}")
