"""Reads the copies of running tasks without `acks_late`, which the broker no longer has."""

from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

import msgspec
lazy from celery import Celery

from celeriac.coordination import tables_exist
from celeriac.flow.context import FlowContext
from celeriac.flow.start_holders import context_for_copies, find_dead_holders
from celeriac.message import TaskMessage
from celeriac.message.codec import decode_record
from celeriac.plan import Plan
from celeriac.worker.early_acks import Copy

#: More than any process runs at once.
_MAX_PER_PROCESS = 100_000


class RunningCopy(NamedTuple):
    """A task that has started, and has not been seen to end.

    Attributes:
        message: As it was received, so its body may be encrypted.
        is_orphan: Whether its process seems dead. Another worker then makes it a dead letter.
    """

    message: TaskMessage
    worker: str
    started_at: float
    is_orphan: bool


def read_running_copies(plan: Plan, app: Celery, *, only_orphans: bool = False) -> list[RunningCopy]:
    """Return the copies of a plan. This creates no store, and raises `CoordinationError` during an outage."""
    with closing(FlowContext(plan, app=app)) as own, closing(context_for_copies(own)) as context:
        if plan.observing or not tables_exist(context.plan.coordination, plan.folder):
            return []
        return list(_read_copies(context, only_orphans=only_orphans))


def _read_copies(context: FlowContext, *, only_orphans: bool) -> Iterator[RunningCopy]:
    store = context.store.starts(context.names.prefix)
    holders = store.holders()
    dead = find_dead_holders(context, holders)
    for holder in sorted(dead if only_orphans else holders):
        for start in store.held_by(holder, _MAX_PER_PROCESS):
            try:
                copy = msgspec.msgpack.decode(start.copy, type=Copy)
                (message,) = decode_record(copy.record)
            except ValueError:  # The worker that finds a damaged copy reports it.
                continue
            yield RunningCopy(message, copy.worker, copy.started_at, holder in dead)
