"""Chord manifests: the body and the part ids, stored so that a chord can be finished if parts are lost.

Without a manifest the body exists only in the parts' messages, and is lost with them.
"""

import base64
import hashlib
import json
import time
from collections.abc import Iterator
from typing import Any

import msgspec
from celery.canvas import Signature, maybe_signature
from celery.result import AsyncResult, ResultSet
from kombu.utils import json as kombu_json
lazy from celery import Celery

from celeriac.message import TaskMessage
from celeriac.redaction import redacted_url
from celeriac.security import message_guard_of

#: The maximum number of chords being sent. Older entries belong to sends that were abandoned.
_MAX_CHORDS_BEING_SENT = 1000
#: The content type of the message in which a body is encrypted or signed.
_JSON = "application/json"


class ChordManifest(msgspec.Struct, frozen=True, kw_only=True):
    """The stored body and header task ids of an unfinished chord, from which it can be finished if messages are lost.

    Attributes:
        parts: For each part in header order, the ids of its task and of its predecessors. Empty if they are unknown.
        sent_at: Seconds since the epoch.
        may_be_unsent: It was sent through the outbox, so its transaction may have been rolled back.
        is_foreign: Another deployment that shares the result backend has sent it to another broker.
    """

    group_id: str
    body: Signature
    parts: tuple[tuple[str, ...], ...]
    sent_at: float
    may_be_unsent: bool = False
    is_foreign: bool = False


class ChordsBeingSent:
    """The body and header of each chord that this process is sending, kept until Celery reports its size."""

    def __init__(self) -> None:
        self._chords: dict[str, tuple[Any, Any]] = {}

    def remember_chord(self, group_id: str, results: Any, body: Signature) -> None:
        """Remember a chord until its size is known."""
        while len(self._chords) >= _MAX_CHORDS_BEING_SENT:
            self._chords.pop(next(iter(self._chords)), None)
        self._chords[group_id] = (results, body)

    def encode_manifest(self, app: Celery, group_id: str) -> bytes:
        """Encode a chord's body and header task ids for storage.

        The result is empty if the chord is unknown or cannot be serialized as JSON.
        """
        results, body = self._chords.pop(group_id, (None, None))
        if body is None:
            return b""
        parts = (
            [list(ids) for ids in _header_task_and_ancestor_ids(results)]
            if isinstance(results, list | tuple)
            else []
        )
        try:
            encoded = json.loads(kombu_json.dumps(body))
            note = {"at": time.time(), "parts": parts, **_encrypt_or_sign_body(app, group_id, encoded)}
            note["by"] = _describe_deployment(app)
            if getattr(app.amqp, "is_sending_in_transaction", False):
                note["unsent"] = True
            return json.dumps(note).encode()
        except TypeError, ValueError, RecursionError:
            return b""


def decode_manifest(app: Celery, group_id: str, note: bytes) -> ChordManifest:
    """Decode a chord's stored body and header task ids.

    Raises:
        SecurityError: If its key is not available, or it has been tampered with.
    """
    manifest = json.loads(note)
    body = maybe_signature(_verify_and_decrypt_body(app, group_id, manifest), app=app)
    sender, own = manifest.get("by"), _describe_deployment(app)
    return ChordManifest(
        group_id=group_id,
        body=body,
        parts=decode_header_task_ids(note),
        sent_at=manifest["at"],
        may_be_unsent=manifest.get("unsent", False),
        is_foreign=bool(sender and own) and set(sender).isdisjoint(own),
    )


def _describe_deployment(app: Celery) -> list[str]:
    """Return digests of the broker's address and of the plan's name. A process of one deployment shares either."""
    if (runtime := getattr(app, "celeriac", None)) is None:
        return []
    plan, options = runtime.plan, app.conf.broker_transport_options or {}
    prefix = options.get("global_keyprefix") or options.get("queue_name_prefix") or ""
    texts = (redacted_url(plan.broker), f"{plan.name}/{plan.environment or ''}")
    return [hashlib.sha256(f"{text} {prefix}".encode()).hexdigest()[:8] for text in texts]


def decode_header_task_ids(note: bytes) -> tuple[tuple[str, ...], ...]:
    """Decode the header task ids of a manifest. They are not encrypted, so this needs no encryption key."""
    return tuple(tuple(ids) for ids in json.loads(note)["parts"])


def _header_task_and_ancestor_ids(results: Any) -> Iterator[tuple[str, ...]]:
    for result in results:
        if isinstance(result, ResultSet):
            yield from _header_task_and_ancestor_ids(result.results)
        else:
            yield (str(result.id), *_ancestor_ids(result.parent))


def _ancestor_ids(result: Any) -> Iterator[str]:
    """Yield the ids of the tasks in a parent result and its ancestors."""
    while result is not None:
        if isinstance(result, AsyncResult):
            yield str(result.id)
        else:
            for ids in _header_task_and_ancestor_ids(result.results):
                yield from ids
        result = result.parent


def _encrypt_or_sign_body(app: Celery, group_id: str, body: dict[str, Any]) -> dict[str, Any]:
    """Return the manifest's body field, encrypted or signed if the app's messages are."""
    guard = message_guard_of(app)
    if guard is None:
        return {"body": body}
    message = json.dumps([[], {}, {"chord": body}]).encode()
    closed = guard.encrypt_and_sign(
        TaskMessage(message, _JSON, "utf-8", {"task": body["task"], "id": group_id}, {})
    )
    return {
        "message": [
            base64.b64encode(closed.body).decode(),
            closed.content_type,
            closed.content_encoding,
            closed.headers,
        ]
    }


def _verify_and_decrypt_body(app: Celery, group_id: str, manifest: dict[str, Any]) -> Any:
    guard = message_guard_of(app)
    if guard is None or "message" not in manifest:
        return manifest["body"]
    body, content_type, content_encoding, headers = manifest["message"]
    received = TaskMessage(base64.b64decode(body), content_type, content_encoding, headers, {})
    opened = guard.verify_and_decrypt(received)
    return json.loads(opened.body)[2]["chord"]
