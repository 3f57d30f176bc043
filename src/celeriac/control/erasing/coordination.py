"""Erases checkpoints, streams, events and the mentions of a key from the coordination store."""

from __future__ import annotations

import time
from collections.abc import Collection
from datetime import timedelta
from functools import partial
from types import ModuleType

import msgspec
from msgspec.structs import replace

from celeriac.control.erasing.targets import in_chunks
from celeriac.coordination.documents import update_document
from celeriac.flow.context import FlowContext
from celeriac.flow.waits.dependencies import child_report_key
from celeriac.flow.waits.mailboxes import Mailboxes
from celeriac.records.audit import without_key
from celeriac.steps.journals.documents import JournalStore
from celeriac.streams.entries import stream_key

#: The store deletes a document by letting it expire.
_AT_ONCE = timedelta(milliseconds=1)


def erase_task_documents(context: FlowContext, task_ids: Collection[str]) -> None:
    """Delete the checkpoints and streams of finished tasks, the events they received, and their reports to callers."""
    journals = JournalStore(context)
    slots = [slot for chunk in in_chunks(task_ids) for each in journals.slots_of_each(chunk) for slot in each]
    Mailboxes(context).erase_received({slot.head.id for slot in slots if slot.head})
    for slot in slots:
        if slot.head is None or slot.head.state == "cancelled":
            continue
        if slot.head.has_ended:
            journals.expire_segments(slot.head)
            journals.write(slot, replace(slot.head, segments=0, recent=(), unfinished=()), _AT_ONCE)
        else:
            journals.delete(slot, is_cancelled=True)
    prefix = child_report_key(context)
    for name in context.store.document_keys(prefix):
        if name.removeprefix(prefix).rpartition("/")[0] in task_ids:
            update_document(context.store, name, lambda _: b"", _AT_ONCE)
    for task_id in task_ids:
        context.store.streams.delete(stream_key(context, task_id))


def erase_key_documents(context: FlowContext, key: str) -> None:
    """Delete the events with a key, and remove it from the confirmations of forms and from bulk actions."""
    Mailboxes(context).erase_key(key)
    for prefix, codec in (
        ("console:form:", msgspec.msgpack),
        (f"{context.plan.name[:100]}:operation:", msgspec.json),
    ):
        for name, ttl in context.store.time_left("document", prefix).items():
            update_document(context.store, name, partial(_without_key, key, codec), max(ttl, _AT_ONCE))


def delete_expired_rows(context: FlowContext) -> None:
    """Delete what has expired, which an SQL store otherwise keeps until the next cleanup."""
    time.sleep(2 * _AT_ONCE.total_seconds())
    while context.store.delete_expired():
        pass


def _without_key(key: str, codec: ModuleType, stored: bytes | None) -> bytes | None:
    if not stored:
        return None
    document = codec.decode(stored)
    erased = _erase_in_texts(document, key)
    return None if erased == document else bytes(codec.encode(erased))


def _erase_in_texts(value: object, key: str) -> object:
    if isinstance(value, dict):
        return {name: _erase_in_texts(item, key) for name, item in value.items()}
    if isinstance(value, list):
        return [_erase_in_texts(item, key) for item in value]
    return without_key(value, key) if isinstance(value, str) else value
