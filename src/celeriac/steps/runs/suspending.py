"""Turns the waits of a run into one suspension."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

import msgspec

from celeriac.flow.exceptions import Suspension
from celeriac.message import wire
from celeriac.message.received import received_message, update_received
from celeriac.steps.runs.interruptions import (
    Interruption,
    new_suspension,
)
from celeriac.steps.runs.repetition import report_repetition
from celeriac.steps.runs.scopes import Mode
from celeriac.steps.runs.session import Session
from celeriac.steps.runs.stopping import POLL_S, Stopper

#: How often a `receive` or a `call` looks for its end while other steps keep the task running.
LOOK_EVERY_S = 1.0
#: A parked task wakes after this time at the latest, and so keeps its mailbox from expiring.
_LONGEST_PARKING_S = 10 * 86400.0
#: A task can be parked at only one event or call. It looks for the others at this interval.
_OTHER_EVENTS_S = 60.0


class Wait(msgspec.Struct, eq=False):
    """What a task is waiting for: a time on the store's clock, or an event or its children before that time."""

    name: str
    until: float
    event: str = ""
    children: wire.Children | None = None
    #: Whether it has begun in this run, so that the message cannot be the one that ends it.
    is_new: bool = False
    #: Whether it belongs to a cleanup, so that a cancellation must not end it.
    is_in_cleanup: bool = False


class Waits:
    """The waits of a run that are in progress."""

    def __init__(self, session: Session, stopper: Stopper) -> None:
        self._session, self._stopper = session, stopper
        self._waits: set[Wait] = set()
        self._parked_at: Wait | None = None

    def has_slept(self, wait: Wait) -> bool:
        """Return whether a sleep is over. The broker has timed its message, which an operator may have rescheduled."""
        resume = None if wait.is_new else self._session.message.resume
        return self._session.now() >= wait.until or bool(
            resume and resume.wakes == self._session.key(wait.name)
        )

    @contextmanager
    def waiting(self, wait: Wait) -> Iterator[None]:
        """Let a suspension during the block end when `wait` does."""
        wait.is_in_cleanup = any(scope.is_compensation for scope in self._session.scopes())
        self._waits.add(wait)
        try:
            yield
        finally:
            if isinstance(self._session.stop, Suspension):
                report_repetition(self._session, wait.name)
            self._waits.discard(wait)

    async def suspend_when_idle(self, mode: Mode, give_up_at: float) -> None:
        """Suspend the task until its first wait ends. While other steps run, wait in place until `give_up_at`."""
        own, entered = (
            self._stopper.running.intersection(self._session.scopes()),
            -1 if mode.is_async else self._stopper.scopes_entered,
        )
        self._stopper.running -= own
        try:
            # A coroutine that is between two steps gets the time to begin the second.
            while mode.can_wait_for_others and (
                self._stopper.running or entered != self._stopper.scopes_entered
            ):
                if self._session.stop is not None or self._session.has_left:
                    break
                if self._session.now() >= give_up_at:
                    return
                await self._stopper.unwind_if_cancelled(mode)
                entered = self._stopper.scopes_entered
                await mode.pause(POLL_S)
        finally:
            self._stopper.running |= own
        if self._stopper.is_ending:
            raise Interruption("the task has ended")
        self._session.stop = self._session.stop or self._suspension_for_waits()
        await self._stopper.halt(mode)

    def _suspension_for_waits(self) -> Suspension:
        waits, broker = sorted(self._waits, key=lambda wait: wait.until), self._session.broker
        first, left_s = waits[0], max(waits[0].until - self._session.now(), 0.0)
        awaited = [wait for wait in waits if wait.event or wait.children]
        if awaited:
            left_s = min(left_s, _OTHER_EVENTS_S if len(awaited) > 1 else _LONGEST_PARKING_S)
            cause = "call" if awaited[0].children else "receive"
            suspension = new_suspension(cause, f'it waits in "{awaited[0].name}"')
            self._parked_at = msgspec.structs.replace(awaited[0], until=self._session.now() + left_s)
        elif self._must_park(first):
            # A cancellation must wake it, and not every broker can deliver a delayed message early.
            suspension = new_suspension("sleep", f'it sleeps in "{first.name}"')
            self._parked_at = Wait(first.name, first.until, f"sleep={self._session.key(first.name)}")
        else:
            stage_s = min(left_s, broker.max_delay.total_seconds()) if broker.max_delay else left_s
            suspension = new_suspension("sleep", f'it sleeps in "{first.name}"', timedelta(seconds=stage_s))
            suspension.wakes = self._session.key(first.name) if stage_s == left_s else ""
            return suspension
        suspension.parked_for = timedelta(seconds=max(left_s, 0.001))
        return suspension

    def _must_park(self, sleep: Wait) -> bool:
        session = self._session
        # Most `finally` blocks have no step, and must not keep an operator from rescheduling the task.
        if session.has_only_finally and session.broker.withdraws and not sleep.is_in_cleanup:
            return False
        return session.journal.head.compensates and not session.broker.is_in_process

    def direct_next_message(self, suspension: Suspension) -> None:
        """Make the task's next message wait for its event, or not at all if it has been cancelled."""
        if (
            self._session.is_open
            and self._session.journal.head.is_cancelling
            and not self._stopper.is_cleaning_up
        ):
            suspension.wait, suspension.parked_for, suspension.wakes = timedelta(), timedelta(), ""
        elif suspension.parked_for and self._parked_at is not None:
            following = received_message(self._session.run.request)
            following.after, following.until = [f"event/{self._parked_at.event}"], self._parked_at.until
            if self._parked_at.children is not None:
                following.wait_for_child(self._parked_at.children)
            following.key = following.key or ""
            if following.place is None:  # Flow control then takes the time to be on this host's clock.
                following.until += time.time() - self._session.now()
            update_received(self._session.run.request, following)
