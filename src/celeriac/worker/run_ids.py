"""Run ids, from which a worker decides whether a task is poison.

A crash is a run that started, and whose process died before it reported an outcome.

1. A message that may have run before records a run id before its task starts. A first delivery records nothing.
2. A run that ends, or that its worker stops, removes its own id. Removal can be repeated or arrive late.
3. The ids that remain are the crashes. A first delivery is among them only if its worker saw it crash.
4. When a whole worker dies, each task that it was running is only a suspect. With two attempts left, a suspect does
   not run beside another one. From its last attempt on, it runs alone.

A task is poison once it has `letters.after` crashes, if its worker has seen one of them, or if it was alone in two.
Workers also die for other reasons, and once could be chance.
"""

from collections.abc import Iterable
from enum import Enum, StrEnum
from typing import NamedTuple
from uuid import uuid4

from kombu.message import Message

#: The entry of a message's `delivery_info` that holds its `Runs`, as a list of strings.
RUNS = "runs"


class RunKind(StrEnum):
    """The first digit of a run id."""

    #: The run has started beside other tasks.
    SHARED = "1"
    #: The run has started alone in its worker.
    ALONE = "2"
    #: Its worker has seen it end without an outcome.
    CRASHED = "3"
    #: Its worker has stopped it, or has lost its message. This only keeps `Runs.delivery_number` from falling.
    STOPPED = "4"


class Verdict(Enum):
    """How a worker may run a task."""

    FREELY, WITHOUT_SUSPECTS, ALONE, POISON = range(4)


#: A first delivery gets its id only when it crashes.
_FIRST_RUN = "0" * 15


class Runs(NamedTuple):
    """The id of a delivery's own run, and the ids that its task had when it was delivered."""

    own: str = RunKind.CRASHED + _FIRST_RUN
    earlier: frozenset[str] = frozenset()

    @classmethod
    def of(cls, message: Message) -> Runs | None:
        """Return the runs of a message, or None if it is a first delivery that has not crashed."""
        ids = message.delivery_info.get(RUNS)
        return cls(ids[0], frozenset(ids[1:])) if ids else None

    @classmethod
    def after(cls, earlier: Iterable[str]) -> Runs:
        """Return the runs of a redelivery, with a new id for its own."""
        return cls(RunKind.SHARED + uuid4().hex[-15:], frozenset(earlier))

    def attach_to(self, message: Message) -> None:
        """Store the runs in a message, so that they accompany its copies in the worker's other processes."""
        message.delivery_info[RUNS] = [self.own, *self.earlier]

    def as_kind(self, kind: RunKind) -> Runs:
        """Return a copy in which the id of the current run has the given kind."""
        return self._replace(own=kind + self.own[1:])

    @property
    def crashes(self) -> int:
        """The number of earlier runs that have crashed, or are still going on in a worker that is cut off."""
        return len(self._runs_of(RunKind.SHARED, RunKind.ALONE, RunKind.CRASHED))

    @property
    def delivery_number(self) -> int:
        """The number of lost deliveries, for a broker that does not report it. The first is known only by a second."""
        return len(self._runs_of(*RunKind) | {_FIRST_RUN}) if self.earlier else 0

    def verdict(self, max_crashes: int) -> Verdict:
        """Return how the task may run, if it becomes a dead letter after `max_crashes`."""
        attempts_left = max_crashes - self.crashes
        is_proven = self._runs_of(RunKind.CRASHED) or len(self._runs_of(RunKind.ALONE)) >= min(max_crashes, 2)
        if attempts_left <= 0 and is_proven:
            return Verdict.POISON
        if attempts_left > 2 or not self.has_unseen_end:
            return Verdict.FREELY
        return Verdict.WITHOUT_SUSPECTS if attempts_left == 2 else Verdict.ALONE

    def has_later_start(self, current: Iterable[str]) -> bool:
        """Return whether the task's current ids show that another delivery has started since this one."""
        return bool({run_id[1:] for run_id in current} - self._runs_of(*RunKind) - {self.own[1:]})

    @property
    def has_unseen_end(self) -> bool:
        """Whether no worker has seen the end of an earlier run. It has died with its worker, or is still going on."""
        return bool(self._runs_of(RunKind.SHARED, RunKind.ALONE) - self._runs_of(RunKind.CRASHED))

    def updated(self, current: Iterable[str]) -> Runs:
        """Return the runs with the current ids of the earlier ones. Other ids belong to later deliveries."""
        known = self._runs_of(*RunKind)
        return self._replace(earlier=frozenset(run_id for run_id in current if run_id[1:] in known))

    def _runs_of(self, *kinds: RunKind) -> set[str]:
        return {run_id[1:] for run_id in self.earlier if run_id[:1] in kinds}
