"""The reported progress, the stack and the log lines of a running task."""

from collections.abc import Mapping
from typing import Any

import msgspec
from celery.states import ALL_STATES
lazy from celery import Celery

from celeriac.app.setup.broker_selection import supports_remote_control
from celeriac.control.explaining.logs import AttemptLog, LogLine
from celeriac.message.user_data import Content, Public
from celeriac.redaction import sanitize_line

#: The keys under which tasks report their completed and total work. Celery's manual uses the first of each.
_COMPLETED_KEYS = ("current", "done", "completed", "processed")
_TOTAL_KEYS = ("total", "of", "all")
_VALUES_MAX, _CHARS_MAX = 8, 200
_REPLY_TIMEOUT_S = 1.0


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """The progress that a running task reports.

    Attributes:
        said: A one-line summary.
        done: The amount of completed work, if the task reports it.
        of: The total amount of work, if the task reports it.
    """

    said: Content[str]
    done: float | None = None
    of: float | None = None


class LiveTaskInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of a running task.

    Attributes:
        stack: Its stack, formatted like a traceback. None if the executor cannot provide it.
        lines: Its most recent log lines, oldest first.
        omitted: The number of earlier lines.
    """

    stack: Public[str | None] = None
    lines: Content[tuple[LogLine, ...]] = ()
    omitted: int = 0

    @property
    def logs(self) -> tuple[AttemptLog, ...]:
        """The log of the running attempt, if it has one."""
        log = AttemptLog(attempt=None, state="running", lines=self.lines, omitted=self.omitted)
        return (log,) if self.lines else ()


def parse_progress(state: str, meta: object) -> Progress | None:
    """Parse the state and metadata that a task passed to `update_state`. Return None for Celery's built-in states."""
    if state in ALL_STATES:
        return None
    if not isinstance(meta, Mapping):
        return Progress(said=state if meta is None else f"{state}: {sanitize_line(meta)[:_CHARS_MAX]}")
    done, of = _first_number_under_keys(meta, _COMPLETED_KEYS), _first_number_under_keys(meta, _TOTAL_KEYS)
    if done is not None and of:
        other_keys = [name for name in meta if name not in (*_COMPLETED_KEYS, *_TOTAL_KEYS)]
        parts = [f"{done:g} of {of:g}", *_format_progress_fields(meta, other_keys)]
    else:
        done = of = None
        parts = _format_progress_fields(meta, list(meta)) or [state]
    return Progress(said=", ".join(parts), done=done, of=of)


def inspect_running_task(app: Celery, task_id: str, worker: str | None = None) -> LiveTaskInfo:
    """Ask a worker for a snapshot of a running task. The snapshot is empty if no worker replies.

    If `worker` is None, all workers are asked, which takes one second.
    """
    if not supports_remote_control(app):
        return LiveTaskInfo()
    control: Any = app.control
    answers = control.broadcast(
        "celeriac_live",
        arguments={"task_id": task_id},
        destination=None if worker is None else [worker],
        reply=True,
        timeout=_REPLY_TIMEOUT_S,
        limit=None if worker is None else 1,
    )
    replies = [reply for answer in answers or () for reply in answer.values() if isinstance(reply, dict)]
    return next(
        (
            msgspec.convert(reply, LiveTaskInfo)
            for reply in replies
            if reply.get("stack") or reply.get("lines")
        ),
        LiveTaskInfo(),
    )


def _format_progress_fields(meta: Mapping[object, object], names: list[object]) -> list[str]:
    return [f"{name} {sanitize_line(meta[name])[:_CHARS_MAX]}" for name in names[:_VALUES_MAX]]


def _first_number_under_keys(meta: Mapping[object, object], names: tuple[str, ...]) -> float | None:
    found = next((meta[name] for name in names if name in meta), None)
    return float(found) if isinstance(found, int | float) and not isinstance(found, bool) else None
