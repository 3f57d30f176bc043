"""Records the tasks that any process of a test sends, runs or retries."""

import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
from celery import signals, states
from kombu.utils import json

from celeriac.message import TaskMessage
from celeriac.message.attempt import is_retry, was_deferred
from celeriac.protocols import Args, BoundTask, Kwargs, TaskRequest
from celeriac.tasks.map_items import item_retried

_UID = "celeriac.testing.call_log"


class SentTask(msgspec.Struct, frozen=True, kw_only=True):
    """A task that was sent.

    Attributes:
        args: The positional arguments, after a JSON round trip.
        kwargs: The keyword arguments, after a JSON round trip.
        queue: The routing key.
        eta: The earliest run time, in ISO format.
    """

    task: str
    id: str
    args: list[Any]
    kwargs: dict[str, Any]
    queue: str
    priority: int | None = None
    eta: str | None = None
    expires: str | None = None


class RetriedTask(msgspec.Struct, frozen=True, kw_only=True):
    """A failed attempt that was retried.

    Attributes:
        retry: The retry number, starting at 1.
        exception: The full name of the exception class.
        message: The exception's message.
    """

    task: str
    id: str
    args: list[Any]
    kwargs: dict[str, Any]
    retry: int
    exception: str
    message: str


class RanTask(msgspec.Struct, frozen=True, kw_only=True):
    """An attempt in which a task's function returned or raised. A deferral or a suspension is not one.

    Attributes:
        args: The positional arguments, after a JSON round trip. A batch has one, the list of its calls.
        state: "SUCCESS", "FAILURE" or "RETRY".
        at: When the attempt ended, on the test's clock.
    """

    task: str
    id: str
    args: list[Any]
    kwargs: dict[str, Any]
    state: str
    at: datetime


class SentAndRetriedTaskJournal:
    """A JSON Lines file that all processes of a test append to."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._prepared = threading.local()

    def sent_tasks(self) -> list[SentTask]:
        """Return the sent tasks in order."""
        return [SentTask(**entry) for kind, entry in self._read_entries() if kind == "sent"]

    def retried_tasks(self) -> list[RetriedTask]:
        """Return the retries in order."""
        return [RetriedTask(**entry) for kind, entry in self._read_entries() if kind == "retried"]

    def ran_tasks(self) -> list[RanTask]:
        """Return the attempts in the order in which they ended."""
        entries = (entry for kind, entry in self._read_entries() if kind == "ran")
        return [RanTask(at=datetime.fromtimestamp(entry.pop("at"), UTC), **entry) for entry in entries]

    def start_recording(self) -> Callable[[], None]:
        """Start recording this process and its children. Return a function that stops the recording."""
        watched = (
            (signals.before_task_publish, self._remember_priority_before_publish),
            (signals.after_task_publish, self._record_sent_task),
            (signals.task_retry, self._record_retry),
            (item_retried, self._record_retry),
            (signals.task_postrun, self._record_attempt),
        )
        for signal, handler in watched:
            signal.connect(handler, weak=False, dispatch_uid=f"{_UID}.{id(self)}")

        def stop_recording() -> None:
            for signal, _ in watched:
                signal.disconnect(dispatch_uid=f"{_UID}.{id(self)}")

        return stop_recording

    def _remember_priority_before_publish(self, properties: Any = None, **_: object) -> None:
        self._prepared.priority = (properties or {}).get("priority")

    def _record_sent_task(
        self, sender: str, headers: dict[str, Any], body: Any, routing_key: str, **_: object
    ) -> None:
        message = TaskMessage(headers=headers)
        if is_retry(headers) or was_deferred(headers) or message.merged_into or message.resume:
            return
        self._append_entry(
            "sent",
            task=str(sender),
            id=headers["id"],
            args=list(body[0]),
            kwargs=body[1],
            queue=routing_key,
            priority=getattr(self._prepared, "priority", None),
            eta=headers.get("eta"),
            expires=headers.get("expires"),
        )

    def _record_retry(self, sender: BoundTask, request: TaskRequest, reason: Any, **_: object) -> None:
        error = getattr(reason, "exc", None) or reason
        self._append_entry(
            "retried",
            task=sender.name,
            id=request.id,
            args=list(request.args or ()),
            kwargs=dict(request.kwargs or {}),
            retry=request.retries + 1,
            exception=f"{type(error).__module__}.{type(error).__qualname__}",
            message=str(error),
        )

    def _record_attempt(
        self, sender: BoundTask, task_id: str, args: Args, kwargs: Kwargs, state: str | None, **_: object
    ) -> None:
        if state in (states.SUCCESS, states.FAILURE, states.RETRY):
            self._append_entry(
                "ran",
                task=sender.name,
                id=task_id,
                args=list(args or ()),
                kwargs=dict(kwargs or {}),
                state=state,
                at=time.time(),
            )

    def _append_entry(self, kind: str, **entry: Any) -> None:
        with self.path.open("a") as file:
            file.write(json.dumps([kind, entry], default=repr) + "\n")

    def _read_entries(self) -> list[tuple[str, dict[str, Any]]]:
        if not self.path.exists():
            return []
        return [tuple(json.loads(line)) for line in self.path.read_text().splitlines()]
