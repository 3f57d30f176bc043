"""Reporting on circuit breakers, and closing them manually."""

from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing
from datetime import timedelta

import msgspec
from msgspec.structs import replace

from celeriac.control.acting import audited_action
from celeriac.control.history import key_headers
from celeriac.control.policies.backlogs import (
    applying_to_backlog,
    unreachable_backlog_note,
    wake_tasks_of_breakers,
)
from celeriac.coordination import Coordination, open_coordination
from celeriac.errors import FlowError
from celeriac.flow import BreakerState, SharedBreaker, get_flow_control
from celeriac.flow.throttling.breaker import State, select_unclosed
from celeriac.flow.throttling.breaker_index import BreakerIndex, ListedBreaker, key_of_breaker
from celeriac.message.user_data import Public
from celeriac.plan import Breaker, Plan
from celeriac.redaction import shell_quote
from celeriac.runtime import System
from celeriac.units import format_count

_MAX_SUGGESTED_NAMES = 20


class BreakerReport(msgspec.Struct, frozen=True, kw_only=True):
    """The current state of a circuit breaker.

    A breaker with `per_key` has one report for all of its keys, which is "open" if any is not closed, and one for
    each of those keys.

    Attributes:
        name: Its name. One that is made in code can contain users' data.
        failures: The failures within the breaker's window since its state last changed. They are only counted for
            a shared breaker of the plan.
        of: The number of failures that opens the breaker.
        since: When its state last changed, in epoch seconds. None if no state is stored, which means closed.
        tasks: The plan's task patterns that use the breaker, or else the task that has opened it.
        key: The key that has this breaker to itself. It is "" for the calls without a key.
        open_keys: In the report for all keys, the number of those whose breakers are not closed. Otherwise None.
        is_in_plan: False if it is made in code, or belongs to another project.
        project: The name of another plan with the same coordination store, if only that is known to use it.
    """

    name: str
    state: Public[State]
    failures: int
    of: int
    cool_down_s: float
    since: float | None
    tasks: Public[tuple[str, ...]]
    key: str | None = None
    open_keys: int | None = None
    is_in_plan: bool = True
    project: Public[str | None] = None

    @property
    def label(self) -> str:
        """Its name, and its key if it has one."""
        if self.key is None:
            return self.name
        return f"{self.name} for key {self.key}" if self.key else f"{self.name} for calls without a key"

    @property
    def state_text(self) -> str:
        """Its state, such as "probing" or "open for 3 keys"."""
        if self.open_keys:
            return f"open for {format_count(self.open_keys, 'key')}"
        return self.state

    @property
    def failures_text(self) -> str:
        """How near it is to opening, such as "2 of 5"."""
        if self.open_keys is not None:
            return f"{self.of} per key"
        return f"{self.failures} of {self.of}" if self.state == "closed" else f"reached {self.of}"

    @property
    def users_text(self) -> str:
        """The tasks that use it, and where it comes from unless that is the plan."""
        tasks = ", ".join(self.tasks)
        if self.is_in_plan:
            return tasks
        origin = "in code" if self.project is None else f"project {self.project}"
        return f"{tasks} ({origin})".lstrip()

    @property
    def reset_command(self) -> str:
        """The command that closes it."""
        option = "" if self.key is None else f" --key {shell_quote(self.key)}"
        return f"celeriac breakers --reset {shell_quote(self.name)}{option}"


def list_breaker_reports(plan: Plan) -> list[BreakerReport]:
    """Return the plan's circuit breakers and all others that are not closed, sorted by name and then by key.

    Raises:
        CoordinationError: If the coordination store is unavailable.
    """
    with closing(open_coordination(plan.coordination, plan.folder)) as store:
        reports = {}
        for name, settings in _breakers_declared_in_plan(plan).items():
            reports[name, settings.per_key or False] = _report_declared(plan, store, settings)
        keys: dict[str, list[BreakerReport]] = defaultdict(list)
        for entry, state in select_unclosed(store, BreakerIndex(store).read()):
            report = _report_listed(plan, entry, state)
            if entry.key is None:
                reports.setdefault((entry.name, False), report)
            else:
                keys[entry.name].append(report)
    for name, parts in keys.items():
        whole = reports.get((name, True), parts[0])
        reports[name, True] = replace(whole, key=None, state="open", since=None, open_keys=len(parts))
    listed = []
    for (name, has_keys), report in sorted(reports.items()):
        listed.append(report)
        if has_keys:
            listed += sorted(keys[name], key=lambda part: part.key or "")
    return listed


def find_unclosed_breaker(
    plan: Plan, breaker_id: str | None, settings: Breaker | None, key: str
) -> BreakerReport | None:
    """Return the breaker that is holding a task back, or None if there is none.

    Args:
        breaker_id: The breaker that has deferred the task, if its message names one.
        settings, key: The breaker in the task's policy, and the task's key.

    Raises:
        CoordinationError: If the coordination store is unavailable.
    """
    if breaker_id is None and settings is None:
        return None
    with closing(open_coordination(plan.coordination, plan.folder)) as store:
        listed = BreakerIndex(store).find([breaker_id]) if breaker_id else []
        for entry, state in select_unclosed(store, listed):
            return _report_listed(plan, entry, state)
        if settings is None:
            return None
        settings = _breakers_declared_in_plan(plan).get(settings.name, settings)
        breaker = SharedBreaker(settings, store, key=key_of_breaker(settings, key))
        state = breaker.read_state()
        return None if state.state == "closed" else _report_state(plan, settings, breaker.key, state)


def reset_breaker(system: System, name: str, key: object = None) -> str | None:
    """Close a circuit breaker, which may be declared only in code.

    Args:
        system: If it has an app, the calls that the breaker has refused are released at once.
        key: Close only the breaker of this key. By default, those of all keys are closed.

    Returns:
        A sentence about those calls, if they may be at a broker that cannot wake them.

    Raises:
        FlowError: If the plan has no such breaker and no breaker of that name has opened, or if it has no keys.
        CoordinationError: If the coordination store is unavailable.
    """
    plan = system.plan
    forms: Sequence[str] = ()
    if key is not None:
        forms = [""] if key == "" else key_headers(key)
    with (
        audited_action(plan, "reset", _describe_target(plan, name, forms)),
        closing(open_coordination(plan.coordination, plan.folder)) as store,
    ):
        breakers = _select_breakers(plan, store, name, forms)
        SharedBreaker.reset_all(store, breakers)
        if not system.has_app:
            return None
        with applying_to_backlog("the breaker was closed"):
            wake_tasks_of_breakers(system.app, {breaker.id for breaker in breakers})
    app = system.app
    is_store_local = get_flow_control(app).context.store_may_be_unreachable_for_workers
    if name in _breakers_declared_in_plan(plan) or not is_store_local:
        return None
    return unreachable_backlog_note(app)


def _describe_target(plan: Plan, name: str, key_forms: Sequence[str]) -> str:
    """Name a breaker for the audit log, in a form whose users' data can be hidden. See `user_data.Target`."""
    target = f"breaker {name}" if name in _breakers_declared_in_plan(plan) else f"breaker in code {name}"
    return f"{target} key {key_forms[0]}" if key_forms else target


def _select_breakers(
    plan: Plan, store: Coordination, name: str, key_forms: Sequence[str]
) -> list[SharedBreaker]:
    declared = _breakers_declared_in_plan(plan)
    settings = declared.get(name, Breaker(name=name))
    listed = BreakerIndex(store).read()
    listed_keys = [entry.key for entry in listed if entry.name == name and entry.key is not None]
    shared = SharedBreaker(settings, store)
    is_known = name in declared or bool(shared.read_state().since)
    if not (is_known or listed_keys):
        others = sorted({entry.name for entry in listed} - declared.keys())
        raise FlowError(
            "FLOW-016",
            f'there is no breaker "{name}" to close.',
            known=[*sorted(declared), *others[:_MAX_SUGGESTED_NAMES]],
            fix="use one of these names, or that of an open breaker defined in your code",
        )
    if not key_forms:
        return [shared, *(SharedBreaker(settings, store, key=key) for key in listed_keys)]
    if not (settings.per_key or listed_keys):
        raise FlowError(
            "FLOW-116",
            f'all keys share the breaker "{name}", so it cannot be closed for one. Nothing was changed.',
            fix="leave out the key, or set per_key = true in the breaker",
        )
    # An open breaker has no entry until its next refusal, if a worker has died between the two writes.
    keys = [key for key in key_forms if key in listed_keys] or key_forms
    return [SharedBreaker(settings, store, key=key) for key in keys]


def _breakers_declared_in_plan(plan: Plan) -> dict[str, Breaker]:
    return {policy.breaker.name: policy.breaker for policy in plan.tasks.values() if policy.breaker}


def _report_declared(plan: Plan, store: Coordination, settings: Breaker) -> BreakerReport:
    if settings.per_key:
        return replace(_report_state(plan, settings, None, BreakerState()), open_keys=0)
    breaker = SharedBreaker(settings, store)
    state = breaker.read_state()
    return replace(_report_state(plan, settings, None, state), failures=breaker.recent_failure_count(state))


def _report_listed(plan: Plan, entry: ListedBreaker, state: BreakerState) -> BreakerReport:
    cool_down = timedelta(seconds=entry.cool_down_s)
    settings = Breaker(name=entry.name, failures=entry.failures, cool_down=cool_down)
    report = _report_state(plan, settings, entry.key, state)
    if report.is_in_plan:
        return report
    project = None if entry.plan in ("", plan.name) else entry.plan
    return replace(report, tasks=(entry.task,) if entry.task else (), project=project)


def _report_state(plan: Plan, settings: Breaker, key: str | None, state: BreakerState) -> BreakerReport:
    tasks = tuple(
        glob
        for glob, policy in plan.tasks.items()
        if policy.breaker is not None and policy.breaker.name == settings.name
    )
    return BreakerReport(
        name=settings.name,
        key=key,
        state=state.state,
        failures=0,
        of=settings.failures,
        cool_down_s=settings.cool_down.total_seconds(),
        since=state.since or None,
        tasks=tasks,
        is_in_plan=bool(tasks),
    )
