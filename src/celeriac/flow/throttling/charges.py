"""The charges of a running task, and its public functions: `correct_cost` and `pause_limit`."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, timedelta
from email.utils import parsedate_to_datetime
from functools import partial
from typing import NamedTuple

from celeriac.compat.celery import current_task
from celeriac.errors import CoordinationError, FlowError, NotNow
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.flow.exceptions import Blocked
from celeriac.flow.throttling.costs import whole_cost
from celeriac.flow.throttling.ledger import Applicant, Ledger, SharedLedger
from celeriac.units import format_duration, parse_duration

#: The duration comes from another service, whose mistake must not stop a limit for days.
_LONGEST_PAUSE_S = 3600.0
#: How long a process relies on having read a limit's pause, so that short tasks do not each make a request.
_PAUSE_FRESH_S = 0.1


class Charge:
    """One run's entry in one ledger."""

    def __init__(self, ledger: SharedLedger, task: Applicant) -> None:
        self.ledger, self._task = ledger, task
        #: For each rate, the amounts that have been charged, with their times.
        self._parts: dict[str, list[tuple[int, float]]] = {}

    def request(self, patience_s: float) -> timedelta:
        """Charge the run and return zero, or return how long it must wait. Raises `CoordinationError`."""
        rates, task = self.ledger.rates, self._task
        wait_s, at = self.ledger.change(
            lambda ledger, now: (ledger.request(rates, task, now, patience_s), now)
        )
        if not wait_s:
            self._parts = {name: [(task.costs.get(name, 1), at)] for name in rates}
        return timedelta(milliseconds=math.ceil(wait_s * 1000))

    def cancel(self, returns_in: timedelta) -> None:
        """Refund a run that a later rate has deferred, and keep its turn."""

        def refund(ledger: Ledger, now: float) -> None:
            for name, [(amount, at)] in self._parts.items():
                ledger.add(name, self.ledger.rates[name], -amount, at)
            if returns_in:
                ledger.keep_room(self._task, now + returns_in.total_seconds())

        with suppress(CoordinationError):  # The charge leaves its window by itself.
            self.ledger.change(refund)

    def correct(self, costs: Mapping[str, int]) -> None:
        """Replace the charged amounts. An excess counts from now. Raises `CoordinationError`."""
        for name in costs.keys() & self.ledger.rates.keys():
            # If the reply is lost, the next correction must not refund the same amounts again.
            parts = self._parts.pop(name, [])
            self._parts[name] = self.ledger.change(partial(self._replace, name, parts, costs[name]))

    def _replace(
        self, name: str, parts: list[tuple[int, float]], cost: int, ledger: Ledger, now: float
    ) -> list[tuple[int, float]]:
        rate, kept = self.ledger.rates[name], []
        for amount, at in parts:
            if cost < amount:
                ledger.add(name, rate, cost - amount, at)
                ledger.refunded_at = now
            kept.append((min(cost, amount), at))
            cost = max(cost - amount, 0)
        if cost:
            ledger.add(name, rate, cost, now)
            kept.append((cost, now))
        return kept


class LimitPauses:
    """The pauses that tasks have set on shared limits. Its methods raise `CoordinationError`."""

    def __init__(self, context: FlowContext) -> None:
        self._context = context
        self._unpaused_at: dict[str, float] = {}

    def remaining(self, limit: str) -> timedelta:
        """Return how much longer a limit is paused."""
        asked_at = time.monotonic()
        if asked_at - self._unpaused_at.get(limit, -math.inf) > _PAUSE_FRESH_S:
            until = self._ledger(limit).read().paused_until
            if until and (left_s := until - self._context.clock.now()) > 0:
                return timedelta(seconds=left_s)
            self._unpaused_at[limit] = asked_at
        return timedelta()

    def extend(self, limit: str, duration: timedelta) -> None:
        """Pause a limit, unless it is already paused for longer."""

        def pause(ledger: Ledger, now: float) -> None:
            ledger.paused_until = max(ledger.paused_until, now + duration.total_seconds())

        self._ledger(limit).change(pause)
        self._unpaused_at.pop(limit, None)

    def _ledger(self, limit: str) -> SharedLedger:
        return SharedLedger(
            self._context.store, self._context.names.permit_queue_name("limit_rate", limit), {}
        )


class LimitedRun(NamedTuple):
    """The running task's name, its shared limit and its charges."""

    task: str
    limit: str | None
    charges: list[Charge]
    pauses: LimitPauses


LIMITED_RUN: ContextVar[LimitedRun | None] = ContextVar("celeriac-limited-run", default=None)


def correct_cost(**costs: float) -> None:
    """Replace the running task's estimated costs with the actual ones, as in `correct_cost(tokens=812)`.

    This does nothing in a task without `rates`. If the coordination store is unavailable, the estimate stays.

    Args:
        **costs: The total cost of this run so far, by the name of its rate.

    Raises:
        WrongCall: If a cost is negative or not a number.
        FlowError: If none of the task's rates has one of the names.
    """
    actual = {name: whole_cost(value, name, "correct_cost") for name, value in costs.items()}
    if (run := LIMITED_RUN.get()) is None or not run.charges:
        return
    known = {name for charge in run.charges for name in charge.ledger.rates if name}
    for name in actual.keys() - known:
        raise FlowError(
            "FLOW-051",
            f'{run.task} has no rate named "{name}".',
            known=sorted(known),
            fix="use a name from the rates of the task or of its shared limit",
        )
    try:
        for charge in run.charges:
            charge.correct(actual)
    except CoordinationError as error:
        emit("flow", "rate.unstored", task=run.task, change="corrected cost", error=error.message)


def pause_limit(retry_after: str | float | timedelta) -> NotNow:
    """Keep all tasks of the running task's shared limit from starting, for at most an hour.

    Args:
        retry_after: Seconds, a duration such as "30s", or the value of a `Retry-After` header.

    Returns:
        An exception. Raise it to run this task again after the pause, without spending a retry.

    Raises:
        FlowError: If `retry_after` is invalid, or the task has no shared limit.
    """
    duration = timedelta(seconds=min(max(_seconds_until(retry_after), _PAUSE_FRESH_S), _LONGEST_PAUSE_S))
    run, task = LIMITED_RUN.get(), current_task()
    if run is None or run.limit is None:
        if task is not None and not task.request.called_directly:
            raise FlowError(
                "FLOW-052",
                f"{task.name} has no shared limit to pause.",
                fix='declare one under [limits], and set limit = "NAME" in its policy',
            )
        return paused_error("", duration)
    try:
        run.pauses.extend(run.limit, duration)
    except CoordinationError as error:
        emit("flow", "rate.unstored", task=run.task, change="pause", error=error.message)
    else:
        emit("flow", "limit.paused", task=run.task, limit=run.limit, pause_s=duration.total_seconds())
    return paused_error(run.limit, duration)


def paused_error(limit: str, wait: timedelta) -> Blocked:
    """Return the exception that defers a task until the pause of its limit ends."""
    duration = format_duration(timedelta(seconds=math.ceil(wait.total_seconds())))
    return Blocked(
        "FLOW-053",
        f'a task has paused the limit "{limit}", which resumes in {duration}.',
        wait=wait,
        fix="no action is needed; it runs at that time",
    ).because("rate", ends_soon=True)


def _seconds_until(retry_after: str | float | timedelta) -> float:
    if isinstance(retry_after, timedelta):
        return retry_after.total_seconds()
    text = str(retry_after).strip()
    with suppress(ValueError):
        if float(text) >= 0:
            return float(text)
    with suppress(ValueError):
        return parse_duration(text).total_seconds()
    with suppress(ValueError, OverflowError):
        date = parsedate_to_datetime(text)
        return date.replace(tzinfo=date.tzinfo or UTC).timestamp() - time.time()
    raise FlowError(
        "FLOW-054",
        f'"{text[:80]}" is not a number of seconds, a duration or an HTTP date.',
        at="pause_limit",
        fix='give the header a default, as in headers.get("Retry-After", 30)',
    )
