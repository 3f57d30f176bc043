"""The `Revoke` callback, which records the tasks that a store is about to delete as revoked."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from kombu.message import Message

from celeriac.errors import CeleriacError, ResultsUnavailable
from celeriac.pending import Revoke, StoredMessage
from celeriac.transports.generic import summarize_error
from celeriac.worker.revoking import record_messages_as_revoked

if TYPE_CHECKING:
    from celery import Celery


@dataclass(frozen=True)
class FetchedKombuMessage:
    """A `StoredMessage` for a message that kombu has received, and has therefore already decompressed."""

    message: Any
    queue: str

    @property
    def body(self) -> bytes | str:
        return self.message.body

    @property
    def headers(self) -> dict[str, Any]:
        return self.message.headers

    @property
    def properties(self) -> dict[str, Any]:
        return self.message.properties

    @property
    def content_type(self) -> str:
        return self.message.content_type

    @property
    def content_encoding(self) -> str:
        return self.message.content_encoding


def make_revoke_callback(app: Celery) -> Revoke:
    """Return a callback that stores REVOKED results, notifies chords and releases the tasks' limits."""

    def record_tasks_as_revoked(stored: Sequence[StoredMessage]) -> Collection[str]:
        messages = [to_kombu_message(message) for message in stored]
        try:
            return {message.headers["id"] for message in record_messages_as_revoked(app, messages)}
        except CeleriacError:
            raise
        except Exception as error:  # Each result backend has its own exception classes.
            raise ResultsUnavailable(
                "RESULT-035",
                f"tasks could not be recorded as revoked: {summarize_error(error)}",
                at="[celeriac].results",
                fix="make the result backend and the broker available, then repeat the command",
            ) from error

    return record_tasks_as_revoked


def to_kombu_message(stored: StoredMessage) -> Any:
    """Return a stored message as a worker would receive it, with its body decompressed."""
    if isinstance(stored, FetchedKombuMessage):
        return stored.message
    return Message(
        body=stored.body,
        content_type=stored.content_type,
        content_encoding=stored.content_encoding,
        headers=dict(stored.headers),
        properties=dict(stored.properties),
        delivery_info={"exchange": "", "routing_key": stored.queue},
    )
