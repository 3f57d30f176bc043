"""`celeriac check --pending`: finds the stored work that the code and plan of a new release could not run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import closing
from functools import cache
from typing import TYPE_CHECKING, Literal

import msgspec
from sqlalchemy.exc import SQLAlchemyError

from celeriac.app.pending import PendingTasks
from celeriac.deadletters import UnreadableTaskCall, decode_call
from celeriac.doctor.calls import (
    Call,
    argument_mismatch,
    as_letter,
    can_check_arguments,
    later_calls,
    likely_new_name,
)
from celeriac.doctor.finding import format_short_name_list, pools_consuming_queue
from celeriac.doctor.snapshot import first_line_of_error
from celeriac.errors import CeleriacError, CommandError
from celeriac.message.wire import UNAUTHENTICATED_REASONS
from celeriac.pending import PendingCount, PendingStore, UnsupportedOperation
from celeriac.plan import Plan
from celeriac.records import DeadLetterStore, Letter, LetterFilter
from celeriac.records.database import schema_revision
from celeriac.records.schema import HEAD
from celeriac.redaction import shell_quote
from celeriac.schedule.reading import ScheduleReader
from celeriac.security import message_guard_of
from celeriac.transports.admin import DELAYED
from celeriac.units import format_count

if TYPE_CHECKING:
    from celery import Celery

Source = Literal["pending task", "later workflow step", "dead letter", "schedule"]
Problem = Literal["unknown-task", "arguments", "queue"]
_MAX_EXAMPLES = 3
_LETTERS_PER_PAGE = 200


class BrokenCalls(msgspec.Struct, kw_only=True):
    """The calls that would fail for one reason.

    Attributes:
        name: The name of the task or, if `problem` is "queue", of the queue.
        reason: Why the arguments are rejected, or the task's likely new name. Otherwise it is empty.
        counts: The number of calls by source.
        examples: A few task ids and schedule names.
    """

    problem: Problem
    name: str
    reason: str
    counts: dict[Source, int] = {}
    examples: list[str] = []

    def as_error(self) -> CeleriacError:
        """Describe the problem and its fix."""
        calls = format_short_name_list([format_count(count, source) for source, count in self.counts.items()])
        at, name = f"for example {', '.join(self.examples)}", self.name
        if self.problem == "unknown-task":
            return CommandError(
                "UP-100",
                f'there is no task "{name}" in this release, so {calls} would fail.',
                at=at,
                fix=f'if it was renamed, add former_names = ["{name}"] to [tasks."{self.reason or "NEW_NAME"}"]; '
                "otherwise keep it until these calls have run, or cancel them",
            )
        if self.problem == "arguments":
            return CommandError(
                "UP-101",
                f"{name} does not take the arguments of {calls}: {self.reason}.",
                at=at,
                fix="give new parameters a default, and keep accepting the old ones until these calls have run",
            )
        return CommandError(
            "UP-102",
            f'no pool of this release consumes queue "{name}", so {calls} would never run.',
            at=at,
            fix="keep the queue in a pool until it is empty; if another project consumes it, "
            f"pass --ignore-queue {shell_quote(name)}",
        )


class ReleaseReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of comparing the stored work with a release.

    Attributes:
        checked: The number of inspected calls by source.
        not_inspected: What the broker or the messages do not allow to be checked, as sentences.
        unavailable: The error of each store that did not respond, by the name of the store.
    """

    checked: dict[Source, int]
    broken: list[BrokenCalls]
    not_inspected: list[str]
    unavailable: dict[str, str]

    def errors(self) -> list[CeleriacError]:
        """Return the reasons why the release cannot be called safe."""
        return [
            *(calls.as_error() for calls in self.broken),
            *(
                CommandError(
                    "UP-103",
                    f"the {store} could not be inspected: {error}.",
                    fix="run the check where the deployment's servers are reachable, with its environment variables",
                )
                for store, error in self.unavailable.items()
            ),
        ]


def check_release(
    plan: Plan, app: Celery, load_pool_app: Callable[[str], Celery], ignored_queues: Collection[str] = ()
) -> ReleaseReport:
    """Compare the pending tasks, dead letters and schedules with a release. This changes nothing.

    Args:
        plan: The release's plan, with the broker that is in use.
        app: The release's app, with its tasks imported.
        load_pool_app: Returns the app of a pool that has its own, with its tasks imported.
        ignored_queues: Queues that belong to other projects.
    """
    check = _ReleaseCheck(plan, app, load_pool_app, ignored_queues)
    with PendingTasks(plan, lambda: app) as pending:
        for store in pending.stores:
            check.inspect_store(store)
    check.inspect_dead_letters()
    check.inspect_schedules()
    return check.report()


class _ReleaseCheck:
    def __init__(
        self, plan: Plan, app: Celery, load_pool_app: Callable[[str], Celery], ignored_queues: Collection[str]
    ) -> None:
        self._plan = plan
        self._app = app
        self._load_pool_app = load_pool_app
        self._ignored_queues = ignored_queues
        self._apps_of_pool = cache(self._load_apps_of_pool)
        self._checked: Counter[Source] = Counter()
        self._broken: dict[tuple[Problem, str, str], BrokenCalls] = {}
        #: The number of calls, by a sentence that has a placeholder for them.
        self._skipped: Counter[str] = Counter()
        self._notes: list[str] = (
            [] if plan.pools else ["the names of the queues, because the plan has no pools"]
        )
        self._unavailable: dict[str, str] = {}

    def report(self) -> ReleaseReport:
        for calls in self._broken.values():
            if calls.problem == "unknown-task":
                calls.reason = likely_new_name(self._app, calls.name) or ""
        skipped = [
            text.replace("{}", format_count(count, "task"), 1) for text, count in self._skipped.items()
        ]
        return ReleaseReport(
            checked=dict(self._checked),
            broken=sorted(self._broken.values(), key=lambda calls: -sum(calls.counts.values())),
            not_inspected=[*self._notes, *skipped],
            unavailable=self._unavailable,
        )

    def inspect_store(self, store: PendingStore) -> None:
        try:
            counts = [count for count in store.count() if count.queue not in self._ignored_queues]
            for count in counts:
                if count.state == "reserved" and count.count:
                    self._skipped["{} that workers are running or have prefetched"] += count.count
            waiting = [count for count in counts if count.state != "reserved"]
            try:
                self._inspect_messages(store, sum(count.count or 0 for count in waiting))
            except UnsupportedOperation as unsupported:
                self._inspect_queue_names(store.name, waiting, first_line_of_error(unsupported))
        except CeleriacError as error:
            self._unavailable[store.name] = first_line_of_error(error)

    def _inspect_messages(self, store: PendingStore, expected: int) -> None:
        for message in store.messages():
            if message.queue not in self._ignored_queues:
                expected -= len(message.calls or [None]) if "blocked" in store.states else 1
                if not message.has_expired:
                    self._inspect_message("pending task", as_letter(message))
        if expected > 0:
            reason = "left it during the check, are damaged, or use message protocol 1"
            self._skipped[f"{{}} in the {store.name} that {reason}"] += expected

    def _inspect_queue_names(self, store: str, waiting: list[PendingCount], reason: str) -> None:
        """Check only the queues of a store whose messages cannot be read without consuming them."""
        self._notes.append(f"any queue of the {store} that `celeriac status` does not list")
        for count in waiting:
            if count.count:
                self._skipped[f"the names and arguments of {{}} in the {store}: {reason}"] += count.count
                if count.queue != DELAYED and self._is_gone(count.queue):
                    self._add("queue", count.queue, "", "pending task", f"in the {store}", count.count)

    def inspect_dead_letters(self) -> None:
        try:
            for letter in self._unresolved_letters():
                # These cannot be replayed with any release.
                if letter.task and letter.reason not in ("malformed", *UNAUTHENTICATED_REASONS):
                    self._inspect_message("dead letter", letter)
        except (CeleriacError, SQLAlchemyError) as error:
            self._unavailable["records database"] = first_line_of_error(error)

    def _unresolved_letters(self) -> Iterator[Letter]:
        plan = self._plan
        revision = schema_revision(plan.state, plan.folder)
        if revision != HEAD:
            if revision is not None:
                self._notes.append("the dead letters, because opening the records would migrate them")
            return
        unresolved = LetterFilter(states=("waiting", "replaying"))
        with closing(DeadLetterStore(plan.state, plan.folder)) as records:
            page: list[Letter] = []
            while page := records.find(unresolved, _LETTERS_PER_PAGE, page[-1] if page else None):
                yield from page

    def inspect_schedules(self) -> None:
        reader = ScheduleReader(self._app)
        for schedule in reader.read():
            if schedule.slots is None or schedule.task == "celery.backend_cleanup":
                continue
            if schedule.source == "plan":
                self._checked["schedule"] += 1  # The check of the plan reports its problems.
                continue
            queue = schedule.options.get("queue")
            call = Call(schedule.task, schedule.args, schedule.kwargs, getattr(queue, "name", queue))
            self._inspect_call("schedule", f'schedule "{schedule.name}"', call)
        if not reader.was_last_read_complete:
            self._unavailable["schedules in Django's database"] = "its tables cannot be read"

    def _inspect_message(self, source: Source, message: Letter) -> None:
        if message.queue in self._ignored_queues:
            return
        name, example = message.task or "", message.task_id or message.id
        try:
            decoded = decode_call(message, self._app.conf.accept_content, message_guard_of(self._app))
        except UnreadableTaskCall as error:
            reason = str(error).partition(" (")[0].rstrip(".")
            self._skipped[f"the arguments of {{}} named {name}: {reason}"] += 1
            self._inspect_call(source, example, Call(name, queue=message.queue))
            return
        self._inspect_call(source, example, Call(decoded.task, decoded.args, decoded.kwargs, message.queue))
        for call in later_calls(decoded):
            self._inspect_call("later workflow step", f"after {example}", call)

    def _inspect_call(self, source: Source, example: str, call: Call) -> None:
        if call.queue in self._ignored_queues:
            return
        self._checked[source] += 1
        if call.queue and self._is_gone(call.queue):
            self._add("queue", call.queue, "", source, example)
        pools = pools_consuming_queue(self._plan, call.queue or "")
        if pools:
            # Any of these pools may receive the message, so all of them must be able to run it.
            tasks = [app.tasks.get(call.task) for pool in pools for app in self._apps_of_pool(pool)]
        else:
            apps = [self._app, *(app for pool in self._plan.pools for app in self._apps_of_pool(pool))]
            tasks = [next((task for app in apps if (task := app.tasks.get(call.task)) is not None), None)]
        for task in dict.fromkeys(tasks):
            if task is None:
                self._add("unknown-task", call.task, "", source, example)
                return
            if call.args is None:
                continue
            if reason := argument_mismatch(task, call.args, call.kwargs):
                self._add("arguments", task.name, reason, source, example)
                return
            if not can_check_arguments(task):
                self._skipped[f"the arguments of {{}} named {task.name}, which has no argument check"] += 1

    def _load_apps_of_pool(self, pool: str) -> list[Celery]:
        """Return the app of a pool, or no app if it cannot be imported here."""
        if self._plan.pools[pool].app is None:
            return [self._app]
        try:
            return [self._load_pool_app(pool)]
        except CeleriacError as error:
            self._notes.append(f"the tasks of pool {pool}: {first_line_of_error(error)}")
            return []

    def _is_gone(self, queue: str) -> bool:
        return bool(self._plan.pools) and not pools_consuming_queue(self._plan, queue)

    def _add(
        self, problem: Problem, name: str, reason: str, source: Source, example: str, count: int = 1
    ) -> None:
        calls = self._broken.setdefault(
            (problem, name, reason), BrokenCalls(problem=problem, name=name, reason=reason)
        )
        calls.counts[source] = calls.counts.get(source, 0) + count
        if len(calls.examples) < _MAX_EXAMPLES and example not in calls.examples:
            calls.examples.append(example)
