"""Reads everything that is stored about one task, for its page and for the actions on it."""

from collections.abc import Callable
from contextlib import closing

from celery.utils.saferepr import saferepr

from celeriac.console import reads
from celeriac.console.context import ConsoleContext, ReadResult
from celeriac.console.pages.workflows import read_workflow_with_id
from celeriac.console.reads import read_replay_warnings
from celeriac.control.actions.skipping import AwaitedCall
from celeriac.control.deadletters.service import OPEN
from celeriac.control.deadletters.warnings import ReplayWarning
from celeriac.control.explaining.describing import describe_task
from celeriac.control.explaining.output import read_output
from celeriac.control.explaining.progress import LiveTaskInfo, inspect_running_task
from celeriac.control.explaining.results import BackendResult, read_backend_result
from celeriac.control.explaining.why import explain
from celeriac.control.history import lifecycle_state
from celeriac.control.listing.approvals import Approval, describe_approval
from celeriac.control.listing.membership import upcoming_steps
from celeriac.control.listing.workflows import Workflow
from celeriac.deadletters import DecodedCall
from celeriac.pending.states import UNFINISHED
from celeriac.records import AuditEntry, AuditLog, Letter, LetterFilter
from celeriac.runtime import effective_task_policy
from celeriac.security.hiding import HIDDEN

_MAX_LETTERS = 20
_RESULT_MAX_CHARS = 16 * 1024


class StoredTaskData:
    """Everything that is stored about a task, before masking."""

    def __init__(self, context: ConsoleContext, name: str) -> None:
        self._context = context
        self.errors: dict[str, str] = {}
        self.answer = self._read(
            "why", name, lambda: explain(context.plan, context.app(), name, with_preview=True)
        )
        task_id = name
        if self.answer:
            # The id of a dead letter, or the beginning of an id, also identifies a task.
            task_id = self.answer.facts.get("task id") or self.answer.task_id or name
        self.id = task_id
        self.run = self._read("history", task_id, lambda: context.history.get(task_id))
        letters = self._read("letters", task_id, lambda: find_task_dead_letters(context, task_id, name))
        self.letters = letters or []
        outcome = self._read("result", task_id, lambda: read_backend_result(context.app(), task_id))
        self.outcome = outcome or BackendResult()
        if self.outcome.unseen is not None:
            self.errors["result"] = self.outcome.unseen
        # Finding a task can read every message, so the explanation's search is reused.
        pending = self.answer.pending if self.answer else None
        if pending is not None and pending.id != task_id:
            pending = None
        self.pending = pending
        letter = next(iter(self.letters), None)
        self.letter = letter
        self.call = None
        if letter:
            self.call = self._read("arguments", letter.id, lambda: context.letters.decoded_call(letter))
        self.output = None
        if not context.plan.observing:
            self.output = self._read("output", task_id, lambda: read_output(context.app(), task_id))

        self.described = describe_task(self.pending, letter, self.run)
        self.task = self._find_task_name()
        # A task can be encrypted only because of its workflow. None gets the strictest rule.
        self.subject = letter or (None if self.described.args == HIDDEN else self.task)
        self.state: str | None = None
        if self.answer:
            self.state = self.answer.state
        elif self.run:
            self.state = lifecycle_state(self.run)

    def _find_task_name(self) -> str | None:
        name: str | None = None
        if self.letter:
            name = self.letter.task
        elif self.run:
            name = self.run.run.description.task
        elif self.pending:
            name = self.pending.task
        name = name or self.outcome.task
        if name is None and self.output is not None:
            return self.output.task
        return name

    def has_key(self) -> bool:
        if self.described.key or self.run is None:
            return bool(self.described.key)
        return self._read("key", self.id, lambda: self._context.history.recorded_key(self.id)) is not None

    @property
    def is_sent(self) -> bool:
        """Whether a task with this id is known. A group has none, and a later step has none yet."""
        has_message = self.run is not None and (self.run.run.description.is_full or self.run.outcome.attempts)
        return bool(has_message or self.pending or self.letter or self.outcome.state == "SUCCESS")

    def read_last_reschedule(self) -> AuditEntry | None:
        plan = self._context.plan

        def read() -> AuditEntry | None:
            with closing(AuditLog(plan.state, plan.folder)) as log:
                return log.latest_successful_action("reschedule", self.id)

        return self._context.cached_read(("reschedule", self.id), read).value

    def read_workflow(self) -> Workflow | None:
        if self.is_sent and not self._is_last_step():
            return None
        return self._note_error("workflow", read_workflow_with_id(self._context, self.id))

    def _is_last_step(self) -> bool:
        parent_id = self.described.parent_id
        if not parent_id or (self.run and upcoming_steps(self.run)):
            return False
        parent = self._read("history", parent_id, lambda: self._context.history.get(parent_id))
        return parent is not None and any(step.task_id == self.id for step in upcoming_steps(parent))

    def read_replay_warnings(self) -> tuple[ReplayWarning, ...]:
        if self.letter and self.letter.state in OPEN:
            reading = read_replay_warnings(self._context, LetterFilter(ids=(self.letter.id,)))
            warnings = self._note_error("replay warnings", reading)
            return tuple(warnings or ())
        if self.letter and self.letter.state == "discarded":
            letters = self._context.letters
            return tuple(
                self._read("replay warnings", self.id, lambda: letters.rerun_warnings(self.id)) or ()
            )
        return self.answer.replay_warnings if self.answer else ()

    def read_awaited_call(self) -> AwaitedCall | None:
        pending, letter = self.pending, self.letter
        if pending and pending.is_ordered and pending.holders:
            if pending.holder_state in ("running", "queued", "breaker", "rate"):
                return None
            return AwaitedCall(
                task_id=pending.holders[0], letter=pending.letter, waiting=pending.backlog or 0
            )
        if letter and letter.state in OPEN:
            return self._note_error("ordered key", reads.read_awaited_call(self._context, self.id, letter.id))
        if self._may_hold_up_key():
            return self._note_error("ordered key", reads.read_awaited_call(self._context, self.id))
        return None

    def _may_hold_up_key(self) -> bool:
        context, name = self._context, self.task
        if self.state not in (None, *UNFINISHED) or self.answer is None or context.plan.observing:
            return False
        if self.answer.verdict == "running":
            return False
        if name is None:  # Nothing but its key remembers a call whose message was lost.
            return self.answer.verdict in ("unknown", "lost-sight")
        policy = self._read("policy", name, lambda: effective_task_policy(context.plan, context.app(), name))
        return policy is not None and bool(policy.ordered)

    def read_running_task_info(self) -> LiveTaskInfo | None:
        explanation = self.answer
        if explanation is None or explanation.verdict != "running" or self._context.plan.observing:
            return None
        return self._read(
            "worker", self.id, lambda: inspect_running_task(self._context.app(), self.id, explanation.worker)
        )

    @property
    def result(self) -> str | None:
        if self.outcome.state == "SUCCESS":
            return str(saferepr(self.outcome.result, _RESULT_MAX_CHARS))
        return self.run.detail("result") if self.run else None

    @property
    def traceback(self) -> str | None:
        failure = self.letter or (self.run.run.mishap if self.run else None)
        return failure.traceback if failure else self.outcome.traceback

    @property
    def awaited_approval(self) -> Approval | None:
        """The event that the task is waiting for, if any."""
        pending, explanation = self.pending, self.answer
        if explanation and explanation.verdict == "waiting" and pending and pending.reason == "event":
            return describe_approval(pending, explanation.checkpoints)
        return None

    @property
    def exact_call(self) -> DecodedCall | None:
        """The call in its dead letter, unless the task was replayed and has been changed since."""
        newest, stored = self.described, self.letter.described if self.letter else None
        is_replaced = stored and self.pending and (newest.args, newest.kwargs) != (stored.args, stored.kwargs)
        return None if is_replaced else self.call or None

    def _read[T](self, part: str, key: str, read: Callable[[], T]) -> T | None:
        """Return the value of a cached read, or record its error."""
        return self._note_error(part, self._context.cached_read((part, key), read))

    def _note_error[T](self, part: str, reading: ReadResult[T]) -> T | None:
        if reading.error:
            self.errors[part] = reading.error
        return reading.value


def find_task_dead_letters(context: ConsoleContext, task_id: str, letter_id: str) -> list[Letter]:
    """Return a task's dead letters, newest first, or else the dead letter with this id."""
    letters = context.letters.page(LetterFilter(task_id=task_id), _MAX_LETTERS)
    return letters or context.letters.page(LetterFilter(ids=(letter_id,)), 1)
