"""The worker's side of flow control: checks a task's limits before it runs, and releases its permits afterwards."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from datetime import timedelta

from celery.exceptions import Ignore

from celeriac.coordination.permits import ConcurrencyPermitRequest, Permit
from celeriac.errors import CoordinationError, NotNow, Unmet
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.flow.dependencies import (
    TaskDependencyTracker,
    describe_dependency,
    parse_dependency_header_item,
)
from celeriac.flow.dispatcher import reservation_ttl
from celeriac.flow.exceptions import OUTAGE_WAIT, Blocked, Superseded, Suspension
from celeriac.flow.key_names import REASONS, PermitQueueSpec
from celeriac.flow.leases import HeldPermitLeases, new_run_id
from celeriac.flow.messages import (
    ticket_of,
)
from celeriac.flow.releases import PermitReleaser
from celeriac.flow.rules import TaskLimitResolver
from celeriac.flow.unique import UniqueTaskCoordinator, duplicate_rule_from_policy
from celeriac.message import TaskMessage
from celeriac.plan import Breaker, Policy


@dataclass
class _RunAttempt:
    """One attempt to run a task."""

    policy: Policy
    message: TaskMessage
    expires_in: timedelta | None
    permits: list[tuple[PermitQueueSpec, Permit]] = field(default_factory=list)
    #: The reservations of the message that have not been turned into permits.
    unused: list[str] = field(default_factory=list)
    is_waiting_for_shared_rate: bool = False


class TaskRunLimitEnforcer:
    """Enforces dependencies, pauses, concurrency limits, breakers, rates and uniqueness around each run of a task.

    Args:
        guard_with: Returns a context manager that applies a circuit breaker.
    """

    def __init__(
        self,
        context: FlowContext,
        rules: TaskLimitResolver,
        releaser: PermitReleaser,
        dependencies: TaskDependencyTracker,
        unique: UniqueTaskCoordinator,
        guard_with: Callable[[Breaker], AbstractContextManager[None]],
    ) -> None:
        self._context = context
        self._rules = rules
        self._releaser = releaser
        self._dependencies = dependencies
        self._unique = unique
        self._guard_with = guard_with
        self.leases = HeldPermitLeases(context)

    @contextmanager
    def run_within_limits(
        self, policy: Policy, message: TaskMessage, expires_in: timedelta | None, held: Collection[str]
    ) -> Iterator[None]:
        """Acquire a task's limits, run the block, and release them.

        Args:
            held: The limits in which the task's inline caller holds a permit, which this run shares.

        Raises:
            NotNow: Before the block, if the task must wait.
            Superseded: Before the block, if a newer call replaces this one.
            Unmet: Before the block, if a dependency has failed or an event has timed out.
        """
        run = _RunAttempt(policy, message, expires_in, unused=message.reserved)
        # A task that was suspended has started. If that ended its claim, a newer call does not replace it.
        is_unique = message.identity is not None and not (
            message.resume and message.resume.suspensions and duplicate_rule_from_policy(policy).ends_at_start
        )
        refusal: NotNow | None = None
        try:
            self._raise_if_waiting_or_paused(run)
            if (
                is_unique
                and duplicate_rule_from_policy(policy).on_conflict == "replace"
                and (policy.rate or policy.limit)
            ):
                self._unique.raise_if_superseded(
                    message, starts=False
                )  # An outdated message must not use up the rate.
            self._acquire_permits(run, held)
            # A run that the breaker refuses must not count against a rate.
            with nullcontext() if policy.breaker is None else self._guard_with(policy.breaker):
                self._apply_rate_limits(run)
                if is_unique:
                    self._unique.raise_if_superseded(message, starts=True)
                yield
        except NotNow as error:
            refusal = error
            raise
        except Ignore as error:
            if is_unique and not isinstance(error, Superseded):
                self._release_permits(run, None)
                self._unique.end_claim_on_success(message)
            raise
        finally:
            self._release_permits(run, refusal)
        if is_unique:
            self._unique.end_claim_on_success(message)

    def _raise_if_waiting_or_paused(self, run: _RunAttempt) -> None:
        message = run.message
        if message.unmet is not None and not message.generation:
            raise Unmet("TASK-004", f"{message.unmet}. It did not run.", fix="replay it to run it now")
        if limit := self._dependencies.queue_of_next_dependency(message):
            raise _must_queue_error(
                limit,
                f"{describe_dependency(*parse_dependency_header_item(message.after[0]))} is waited for",
            )
        if limit := self._rules.pause_blocking_task(run.policy, run.message.name, run.message.key or ""):
            raise _must_queue_error(limit, f"{limit.family} is paused")

    def _acquire_permits(self, run: _RunAttempt, held: Collection[str]) -> None:
        ticket, position = ticket_of(run.message), self._context.place_of(run.message)
        for limit in self._rules.permit_limits_for(run.policy, run.message):
            if limit.name in held:
                continue
            if limit.name not in run.unused:
                self._releaser.flush()  # Without a reservation, it may need a finished task's permit.
            run.unused = [name for name in run.unused if name != limit.name]
            run_id = new_run_id()
            try:
                permit = self.leases.acquire(
                    ConcurrencyPermitRequest(limit.name, limit.capacity, ticket, position),
                    run.message.id,
                    run_id,
                )
            except CoordinationError as error:
                run.unused = []
                self._releaser.release_if_granted(
                    Permit(limit.name, ticket, run_id), OUTAGE_WAIT + reservation_ttl(limit.kind)
                )
                emit("flow", "limit.blind", task=run.message.name, error=error.message)
                raise Blocked(
                    "FLOW-013",
                    f"{run.message.name} is deferred because its limits cannot be checked: {error.message}",
                    wait=OUTAGE_WAIT,
                    at=error.at,
                    fix=error.fix,
                ).because("concurrency") from error
            if permit is None:
                subject = self._context.names.parse_permit_queue_name(limit.name)[1]
                explanations = {"task": f"the concurrency of {subject}", "limit": f"the limit {subject}"}
                is_duplicate = limit.kind == "equal"
                raise _must_queue_error(
                    limit,
                    f"an equal {run.message.name} is running"
                    if is_duplicate
                    else f"{explanations[limit.kind]} is reached",
                )
            run.permits.append((limit, permit))

    def _apply_rate_limits(self, run: _RunAttempt) -> None:
        task_id = run.message.id
        if rate := self._rules.task_rate_limit(run.policy, run.message.name, run.message.key or ""):
            rate.admit_or_defer_task(task_id, run.expires_in)
        if rate := self._rules.shared_rate_limit(run.policy):
            run.is_waiting_for_shared_rate = True
            rate.admit_or_defer_task(task_id, run.expires_in)
            run.is_waiting_for_shared_rate = False

    def _release_permits(self, run: _RunAttempt, refusal: NotNow | None) -> None:
        """Release the permits. A deferred task keeps them as reservations, so that no later task overtakes it."""
        permits, run.permits = run.permits, []
        unused, run.unused = run.unused, []
        by_reservation: dict[timedelta, list[Permit]] = {}
        wait = refusal.wait if refusal else timedelta()
        if isinstance(refusal, Suspension):
            wait += refusal.parked_for
        for limit, permit in permits:
            self.leases.stop_renewing(permit)
            # A shared limit is only held back if its other tasks could not run either.
            stays_reserved = limit.kind != "limit" or run.is_waiting_for_shared_rate
            if isinstance(refusal, Suspension):
                # Only a limit of one promises order. Any other would be idle while the task sleeps.
                stays_reserved = limit.capacity == 1 or (stays_reserved and not wait)
            reserve_for = timedelta()
            if refusal is not None and stays_reserved and permit.ticket == ticket_of(run.message):
                reserve_for = wait + reservation_ttl(limit.kind)
            by_reservation.setdefault(reserve_for, []).append(permit)
        # With a capacity of one, the whole limit would wait for the batch.
        may_wait = refusal is None and all(limit.capacity > 1 for limit, _ in permits)
        for reserve_for, released in by_reservation.items():
            if may_wait:
                self._releaser.release_with_results(released)
            else:
                self._releaser.release(released, reserve_for)
        if unused:
            self._releaser.cancel_reservations(run.message, unused)


def _must_queue_error(limit: PermitQueueSpec, explanation: str) -> Blocked:
    return Blocked(
        "FLOW-012",
        f"{explanation}.",
        wait=timedelta(),
        fix="no action is needed; it runs when a permit is free",
    ).because(REASONS[limit.kind], ends_soon=limit.kind != "paused")
