"""Finds out whether one tenant or one task accounts for most of a queue's backlog."""

import re
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Literal, NamedTuple

from celeriac.app.pending_stores import PendingTasks
from celeriac.control.broker import QueueReport
from celeriac.control.listing.backlog import SCAN_MAX, Share, read_backlog
from celeriac.deadletters import DecodedCall, UnreadableTaskCall, decode_call
from celeriac.doctor.finding import CallQuery
from celeriac.doctor.release_checks.stored_calls import as_letter
from celeriac.message.arguments import declared_signature
from celeriac.runtime import System

_MIN_TASKS = 50
_DOMINANT = 0.7
#: In a queue without `max_wait`, a shorter wait is not worth reporting.
_LONG_WAIT_S = 60.0
TENANT_LIKE = re.compile(r"tenant|customer|account|org|user|client|shop|project|team|owner", re.IGNORECASE)


class Flood(NamedTuple):
    """A share of a queue's waiting tasks that delays the others.

    Attributes:
        kind: What these tasks have in common.
        name: The key, the tag, the task's name, or the name of the parameter. Its value may be confidential.
        task: The most frequent task.
        total: The number of waiting tasks that were read.
        calls: The search for these tasks. It contains no key.
    """

    queue: QueueReport
    kind: Literal["key", "tag", "parameter", "task"]
    name: str
    task: str
    tasks: int
    total: int
    calls: CallQuery


def has_long_backlog(queue: QueueReport) -> bool:
    """Return whether many tasks are waiting for the workers of a queue, and for too long."""
    is_old = queue.is_late if queue.max_wait_s else (queue.oldest_age_s or 0.0) > _LONG_WAIT_S
    return is_old and queue.ready >= _MIN_TASKS and not queue.is_unread and queue.paused_at is None


def find_flood(system: System, queue: QueueReport) -> Flood | None:
    """Return the share that dominates a queue, or None if there is none or the broker cannot be searched."""
    backlog = read_backlog(system, queue.name)
    if backlog.total < _MIN_TASKS or not backlog.tasks:
        return None
    task, least = backlog.tasks[0], _DOMINANT * backlog.total

    def flood(kind: Literal["key", "tag", "parameter", "task"], share: Share) -> Flood:
        ready = partial(CallQuery, queue=queue.name, state="ready")
        calls = {"key": ready(samekey=share.last[0], task=share.last[1]), "tag": ready(tag=share.name)}
        query = calls.get(kind, ready(task=task.name))
        return Flood(queue, kind, share.name, task.name, share.count, backlog.total, query)

    if backlog.keys and backlog.keys[0].count >= least:
        return flood("key", backlog.keys[0])
    if task.count >= least:
        shared = _most_shared_parameter(system, queue.name, task.name)
        if shared is not None and shared.count >= least:
            return flood("parameter", shared)
    if backlog.tags and least <= backlog.tags[0].count < backlog.total:
        return flood("tag", backlog.tags[0])
    return flood("task", task) if least <= task.count < backlog.total else None


def _most_shared_parameter(system: System, queue: str, name: str) -> Share | None:
    """Return the parameter that could be a task's `key`, with the number of calls that have its most frequent value."""
    app = system.app
    task = app.tasks.get(name)
    if task is None or (parameters := declared_signature(task)) is None:
        return None
    values: Counter[tuple[str, str | int]] = Counter()
    with PendingTasks(system) as pending:
        for message in islice(pending.broker.messages(queue), SCAN_MAX):
            if message.headers["task"] == name:
                with suppress(UnreadableTaskCall, TypeError):
                    if isinstance(call := decode_call(as_letter(message), app), DecodedCall):
                        arguments = parameters.bind(*call.args, **call.kwargs).arguments
                        values.update(item for item in arguments.items() if type(item[1]) in (str, int))
    distinct = Counter(parameter for parameter, _ in values)
    # A value that every call has is probably an option, and one of only a few is probably a format or a mode.
    candidates = [
        (bool(TENANT_LIKE.search(parameter)), count, parameter)
        for (parameter, _), count in values.most_common(20)
        if count >= _DOMINANT * _MIN_TASKS and (distinct[parameter] > 2 or TENANT_LIKE.search(parameter))
    ]
    if not candidates:
        return None
    _, count, parameter = max(candidates)
    return Share(name=parameter, count=min(count, SCAN_MAX), oldest_sent_at=None)
