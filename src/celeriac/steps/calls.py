"""`call`, which sends other tasks and suspends the running one until they have ended."""

from __future__ import annotations

import math
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any
from uuid import uuid4

from celery import states
from celery.canvas import Signature, group
from celery.exceptions import Reject
from celery.result import allow_join_result
from msgspec.structs import replace

from celeriac.errors import CallTimeout
from celeriac.flow.identity import digest_of_arguments
from celeriac.flow.permits.deadlocks import is_deadlocked
from celeriac.message import wire
from celeriac.publish import PartlySent, send_many
from celeriac.publish.continuations import continuing
from celeriac.steps.arguments import current_steps, misuse, refusal, seconds_of
from celeriac.steps.canvas import Layout, Workflow, map_layout
from celeriac.steps.children import ChildReports
from celeriac.steps.ending import cancel_children
from celeriac.steps.journal import Call, Entry
from celeriac.steps.run import ResumableRun
from celeriac.steps.scopes import ASYNC, BLOCKING, Mode, drive
from celeriac.steps.suspending import LOOK_EVERY_S, Wait

#: A parent under a permit wakes after this time to look for a deadlock, and again whenever its wait has doubled.
_DEADLOCK_CHECK_S = 60.0


def call(
    name: str, signature: Signature, /, *, wait: bool = True, timeout: str | timedelta | float | None = None
) -> Any:
    """Send other tasks once, and return their result. The task occupies no slot while it waits for them.

    If a child fails for good, its exception is raised here once the others have ended. Outside a worker, the tasks
    run in this process.

    Args:
        name: Identifies the call within the task, or within the current item of a loop.
        signature: A signature, a chain, a group or a chord. The result of a group is a list in the same order.
        wait: If False, return the task's id at once, or a list of ids for a group. The children are then independent.
        timeout: How long to wait, such as "1h". The children keep running after it. By default there is no limit.

    Raises:
        CallError: If a child was cancelled, purged or lost, or has expired.
        CallTimeout: If the timeout has passed. It is a `TimeoutError`.
        StepError: If the name is repeated, a child can never get its permit, or a transaction is open.
    """
    return drive(_call(BLOCKING, name, signature, wait=wait, timeout=timeout))


async def acall(
    name: str, signature: Signature, /, *, wait: bool = True, timeout: str | timedelta | float | None = None
) -> Any:
    """The `async` form of `call`."""
    return await _call(ASYNC, name, signature, wait=wait, timeout=timeout)


async def _call(
    mode: Mode, name: str, signature: Signature, *, wait: bool, timeout: str | timedelta | float | None
) -> Any:
    steps, timeout_s = current_steps(name), None if timeout is None else seconds_of(name, timeout)
    if not isinstance(signature, Signature):
        raise _signature_error(name, f"it needs a signature, and got {type(signature).__name__}")
    if timeout is not None and not wait:
        raise misuse(name, "it has a timeout, but does not wait", "remove `timeout` or `wait=False`")
    if steps is not None:
        return await _CallStep(steps, mode, name, signature, timeout_s, waits=wait).perform()
    workflow = _workflow_of(name, signature, str(uuid4()))
    if wait:
        return await mode.call(_run_here, signature)
    await mode.call(send_many, [workflow.signature])
    return map_layout(workflow.layout, partial(wire.child_id, workflow.children.key))


def _run_here(signature: Any) -> Any:
    with allow_join_result():
        return [] if isinstance(signature, group) and not signature.tasks else signature.apply().get()


def _workflow_of(name: str, signature: Signature, key: str) -> Workflow:
    try:
        return Workflow(signature, key)
    except ValueError as error:
        raise _signature_error(name, str(error)) from None


def _signature_error(name: str, problem: str) -> Exception:
    return misuse(name, problem, "pass task.s(…) or a chain, group or chord of those, without task_id")


class _CallStep:
    """One `call` in one run."""

    def __init__(
        self,
        steps: ResumableRun,
        mode: Mode,
        name: str,
        signature: Signature,
        timeout_s: float | None,
        *,
        waits: bool,
    ) -> None:
        self._steps, self._mode, self._flow = steps, mode, steps.session.flow
        self._name, self._signature, self._timeout_s, self._waits = name, signature, timeout_s, waits
        members = signature.tasks if isinstance(signature, group) else ()
        self._members = [digest_of_arguments(member) for member in members]
        self._has_sent = self._has_read_reports = False
        message = steps.session.message
        inherited = message.caller.held if message.caller else ()
        self._held = [*inherited, *self._flow.rules.limits_held_while_waiting(message)]

    async def perform(self) -> Any:
        steps = self._steps
        entry = await steps.perform(self._mode, self._name, "step", self._work)
        if entry.call is not None:
            self._require_same_members(entry.call)
            if self._has_read_reports and steps.journal.is_writable:
                await self._mode.request(partial(self._reports().delete, entry.call.children))
        return entry.value and steps.codec.decode(entry.value, entry.name)

    async def _work(self, entry: Entry) -> Entry:
        steps = self._steps
        if entry.call is not None:
            self._require_same_members(entry.call)
        if entry.call is None or not entry.call.is_sent:
            entry, self._has_sent = await self._send(entry), True
        assert entry.call is not None and entry.value is not None
        layout = steps.codec.decode(entry.value, entry.name)
        if self._waits:
            await self._wait(entry, entry.call)
            read = partial(self._read_outcome, entry, entry.call, layout)
            value, error = await steps.request(self._mode, read)
            if error is not None:
                raise error
        else:
            value = map_layout(layout, partial(wire.child_id, entry.call.children.key))
        now, stored = steps.now(), steps.codec.encode(value, entry.name)
        return replace(entry, value=stored, duration_s=max(now - entry.started_at, 0), finished_at=now)

    def _require_same_members(self, stored: Call) -> None:
        """Refuse a group whose results would be paired with the wrong items. A release may change every member."""
        size, in_order, in_any_order = self._digests()
        is_shuffled_or_partly_sent = in_any_order == stored.members[2] or not stored.is_sent
        if size != stored.members[0] or (in_order != stored.members[1] and is_shuffled_or_partly_sent):
            raise refusal(
                "TASK-031",
                f'the group of the step "{self._name}" has other members or another order than when it was sent',
                fix="build it from the task's arguments or from a step's result, and sort a set first",
            )

    def _digests(self) -> tuple[int, str, str]:
        members = self._members
        return len(members), digest_of_arguments(members), digest_of_arguments(sorted(members))

    async def _send(self, entry: Entry) -> Entry:
        """Store the call and then send it, so that a cancellation and the next run know of every child."""
        steps, request = self._steps, self._steps.session.run.request
        workflow = _workflow_of(self._name, self._signature, steps.names.key(self._name))
        for task in workflow.tasks:
            task.set(
                parent_id=request.id, root_id=vars(request).get("root_id") or request.id, add_to_parent=False
            )
        if self._waits:
            held = self._held if self._timeout_s is None else []  # Children can outlast a timeout.
            workflow.address_to(wire.Caller(request.id, steps.journal.head.id, False, held))
        unsent = Call(workflow.children, self._digests(), is_awaited=self._waits)
        is_new, layout = entry.call is None, steps.codec.encode(workflow.layout, entry.name)
        steps.journal.note(entry := replace(entry, call=unsent, value=layout))
        await steps.write(self._mode)
        await steps.stopper.unwind_if_cancelled(self._mode)
        try:
            await self._mode.call(continuing(send_many), [workflow.signature], app=self._flow.context.app)
        except Exception as error:
            if is_new and not isinstance(error, Reject | PartlySent):  # A corrected release may send others.
                steps.journal.forget([entry.name])
            raise
        steps.journal.note(entry := replace(entry, call=replace(unsent, is_sent=True)))
        steps.session.note_progress()
        await steps.write(self._mode)
        return entry

    async def _refuse_deadlock(self, left: wire.Children) -> None:
        flow, request = self._flow, partial(self._steps.request, self._mode)
        check = partial(is_deadlocked, flow.context, flow.rules, left.current, self._held)
        if await request(partial(check, follows_others=not self._has_sent)):
            # Otherwise they would start when this task has failed, and a recursive one would never end.
            await request(partial(cancel_children, flow, left.ids()))
            raise refusal(
                "TASK-092",
                f'the step "{self._name}" would wait for ever, so its children were cancelled: {left.current} needs '
                "a permit of `unique` or of a concurrency of 1, which is not free until this task has ended",
                fix="move that policy from the task that waits to one that does the work, and replay with --from-step",
            )

    async def _wait(self, entry: Entry, stored: Call) -> None:
        steps, timeout_s = self._steps, self._timeout_s
        until = entry.wake_at or (None if timeout_s is None else steps.now() + timeout_s)
        wait, left = Wait(entry.name, until or math.inf), stored.children
        if self._held:
            wait.until = min(wait.until, steps.now() + max(steps.now() - entry.started_at, _DEADLOCK_CHECK_S))
        with steps.waits.waiting(wait):
            while found := await steps.request(
                self._mode, partial(self._flow.dependencies.find_unfinished_child, left)
            ):
                wait.children = left = found
                if self._held:
                    await self._refuse_deadlock(left)
                is_late = until is not None and steps.now() >= until
                # After a timeout, a replay waits again.
                steps.journal.note(
                    replace(
                        entry, wake_at=None if is_late else until, call=replace(stored, child=left.current)
                    )
                )
                if is_late:
                    raise CallTimeout(
                        "TASK-091",
                        f'the child task {left.current} of the step "{self._name}" did not end before the timeout',
                        at=steps.task_name,
                        fix="catch celeriac.CallTimeout, or replay the task to let it wait again",
                    )
                await steps.waits.suspend_when_idle(self._mode, steps.now() + LOOK_EVERY_S)

    def _read_outcome(self, entry: Entry, stored: Call, layout: Layout) -> tuple[Any, BaseException | None]:
        ids, reports = stored.children.ids(), self._reports()
        ends = zip(ids, self._flow.dependencies.read_recorded_states(ids), strict=True)
        if unsuccessful := {task_id: state for task_id, state in ends if state != states.SUCCESS}:
            child, error = reports.read_failure(unsuccessful)
            self._steps.journal.note(replace(entry, wake_at=None, call=replace(stored, child=child)))
            with suppress(AttributeError):  # It is frozen.
                error.add_note(
                    f'It comes from the task {child}, a child of the step "{self._name}". If that is a dead letter, '
                    "replay it, and replay this task once it has succeeded."
                )
            return None, error
        wanted: list[str] = []
        map_layout(layout, lambda position: wanted.append(ids[position]))
        values, self._has_read_reports = iter(reports.read_values(wanted)), True
        return map_layout(layout, lambda _: next(values)), None

    def _reports(self) -> ChildReports:
        return ChildReports(self._flow.context, self._steps.session.message.id, self._steps.journal.head.id)
