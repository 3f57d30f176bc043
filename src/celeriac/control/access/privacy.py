"""Which task data a user may see.

Arguments also appear in results, logs, exception messages and limit keys, so those are hidden along with them.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from celery import Celery
from msgspec.structs import replace

from celeriac.control.access.arguments import format_argument_values
from celeriac.control.acting import Actor
from celeriac.control.explaining.tracebacks import parse_traceback_frames
from celeriac.deadletters import DecodedCall
from celeriac.history.runs import mask_arguments_for_storage
from celeriac.message import TaskMessage
from celeriac.message.wire import Preview
from celeriac.plan import Plan
from celeriac.plan.tables.tasks import Arguments
from celeriac.records import AuditEntry, Description, Letter
from celeriac.redaction import redacted
from celeriac.runtime import effective_task_policy

HIDDEN = "(hidden)"
_KEY = re.compile(r"\bkey[ :].*", re.DOTALL)
_EXCEPTION_NAME = re.compile(r"[A-Za-z_][\w.]*(?=\(|: )")


def redact_search_text(description: str) -> str:
    """Hide the search text in the description of a bulk action. Users search for argument values."""
    return re.sub(r"\bq=.*", f"q={HIDDEN}", description, flags=re.DOTALL)


def redact_audit_entry(entry: AuditEntry) -> AuditEntry:
    """Hide limit keys, search texts and error messages, all of which can contain arguments."""
    about = _KEY.sub(f"key {HIDDEN}", redact_search_text(entry.about))
    outcome = "failed" if entry.failed else "done" if _KEY.search(entry.about) else entry.outcome
    return replace(entry, about=about, outcome=outcome)


def searchable_arguments(
    plan: Plan, load: Callable[[], Celery]
) -> Callable[[str | None, Description | Preview | None], str]:
    """Return a function that formats a task's arguments as every user may see them.

    Searching any other text would let a user confirm a guess of a hidden value.
    """
    rules = PrivacyRules(plan, load, Actor("", may=frozenset()))
    return lambda task, call: "" if call is None else redacted(rules.format_recorded_call(task, call))


class PrivacyRules:
    """Applies the plan's `[records].arguments` and encryption settings for one user.

    Methods take the task's name, or its dead letter. None stands for any task, and gets the strictest rule.
    """

    def __init__(self, plan: Plan, load: Callable[[], Celery], actor: Actor) -> None:
        self._plan = plan
        self._load = load
        self._actor = actor
        self.can_reveal = actor.allows("reveal")

    def argument_visibility(self, task: str | Letter | None) -> Arguments:
        """Return how much of a task's arguments is shown unless the user reveals them."""
        if self._is_task_encrypted(task):
            return "none"
        records = self._plan.records
        return "full" if records is None else records.arguments

    def forbids_revealing_arguments(self, task: str | Letter | None = None) -> bool:
        """Return whether a task's arguments are hidden and this user cannot reveal them."""
        return not self.can_reveal and self.argument_visibility(task) != "full"

    def hides_error_messages(self, task: str | Letter | None = None) -> bool:
        """Return whether exception messages are hidden. Users who repair tasks need them, unless they are encrypted."""
        return self.forbids_revealing_arguments(task) and (
            self._is_task_encrypted(task) or not self._actor.allows("edit")
        )

    def format_arguments(self, task: str | Letter | None, call: DecodedCall) -> dict[str, str]:
        """Format each argument of a call, by position or name."""
        return format_argument_values(call, self.argument_visibility(task))

    def mask_recorded_value(self, task: str | Letter | None, text: str | None) -> str | None:
        """Mask recorded arguments or a result. They may have been stored under a more permissive plan."""
        return mask_arguments_for_storage(text, self.argument_visibility(task))

    def format_recorded_call(self, task: str | None, description: Description | Preview) -> str:
        """Format the arguments of a recorded run or a pending task on one line."""
        texts = (self.mask_recorded_value(task, text) for text in (description.args, description.kwargs))
        return ", ".join(text[1:-1].rstrip(",") for text in texts if text and len(text) > 2)

    def redact_error(self, task: str | Letter | None, error: str | None) -> str | None:
        """Return an exception with its message, or only its class name."""
        if error is None or not self.hides_error_messages(task):
            return error
        name = _EXCEPTION_NAME.match(error)
        return name[0].removeprefix("builtins.") if name else HIDDEN

    def redact_traceback(self, task: str | Letter | None, traceback: str | None) -> str | None:
        """Return a traceback, or only its stack frames."""
        if not traceback or not self.hides_error_messages(task):
            return traceback
        return "".join(
            f'  File "{frame.file}", line {frame.line}, in {frame.function}\n    {frame.code}\n'
            for frame in reversed(parse_traceback_frames(traceback))
        )

    def _is_task_encrypted(self, task: str | Letter | None) -> bool:
        if isinstance(task, Letter):
            return TaskMessage(headers=task.headers).is_encrypted or self._is_task_encrypted(task.task)
        plan = self._plan
        if not (plan.security.keys or plan.security.encrypt):
            return False
        if task is None:
            return True
        encrypt: Any = effective_task_policy(plan, self._load(), task).encrypt
        return bool(plan.security.encrypt if encrypt is None else encrypt)
