"""The account of a limit's named rates: what recent runs have cost, which tasks are next, and any pause.

A plain `rate` books each start in advance. That cannot work for costs, which change after the start and can fill a
whole window. An account is one document instead, so all its rates are charged together or not at all. It stays small,
because costs are summed in slices of time, and all but the next `LINE_LENGTH` tasks are parked in a permit queue.
"""

import math
import time
from collections.abc import Callable, Mapping
from datetime import timedelta
from random import random
from typing import NamedTuple

import msgspec

from celeriac.coordination import ABSENT, Coordination
from celeriac.errors import CoordinationUnavailable
from celeriac.flow.key_names import digest_if_too_long
from celeriac.flow.throttling.rates import rate_to_spec
from celeriac.units import HIGHEST_COST, Rate, parse_rate

#: How many of a limit's deferred tasks wait at the broker.
LINE_LENGTH = 50
_SLICES = 50
#: How long room is kept for a task that is late. It grows with the task's age, so a slow queue cannot starve it.
_LEAST_GRACE_S = 10.0
_MOST_GRACE_S = 300.0
#: How often in a window the next tasks look for room that a correction has freed.
_CHECKS_PER_WINDOW = 12
_WRITE_ATTEMPTS = 30


class Applicant(msgspec.Struct, array_like=True):
    """A task that wants to start. `place` is when it was first sent, and a rate that `costs` omits costs 1."""

    ticket: str
    place: int
    costs: dict[str, int]
    due_at: float = 0.0

    @property
    def rank(self) -> tuple[int, str]:
        """Its order in every account. Two tasks can have one place, and must not wait for each other."""
        return self.place, self.ticket


class Turn(NamedTuple):
    """When a task that was refused can start.

    Attributes:
        wait: The time until there is room, unless a cost is corrected.
        recheck: The time after which it asks again. That is sooner if a correction may free room.
    """

    wait: timedelta
    recheck: timedelta


class RateAccount(msgspec.Struct):
    """The stored state. Times are epoch seconds on the store's clock.

    Attributes:
        spent: For each rate and slice of time, when its last charge leaves the window, and the sum of its charges.
        paused_keys: When the pause of each key ends. They have their own account, because 0.3 drops this field.
    """

    spent: dict[str, dict[int, tuple[float, int]]] = {}
    waiting: list[Applicant] = []
    paused_until: float = 0.0
    refunded_at: float = 0.0
    paused_keys: dict[str, float] = {}

    def request(
        self, rates: Mapping[str, Rate], task: Applicant, now: float, patience_s: float
    ) -> Turn | None:
        """Charge a task and return None, or return how long it must wait.

        It starts only if that leaves room for every older task that is waiting. Room is kept for it in turn, unless
        it must wait for longer than `patience_s`.
        """
        self.withdraw(task.ticket)
        line = [other for other in self.waiting if other.rank < task.rank] + [task]
        wait_s = recheck_s = max(self.paused_until - now, 0.0)
        for name, rate in rates.items():
            needed = sum(other.costs.get(name, 1) for other in line)
            until_room_s = self._time_until_room(name, rate, needed, now)
            wait_s = max(wait_s, until_room_s)
            unit_s = rate.unit.total_seconds()
            # The first correction may be yet to come.
            is_new = now - task.place / 1e6 < unit_s / 4
            if now - self.refunded_at < 2 * unit_s or (name in task.costs and is_new):
                windows = max(needed / rate.limit, 1)
                until_room_s = min(until_room_s, max(unit_s / _CHECKS_PER_WINDOW, 1) * windows)
            recheck_s = max(recheck_s, until_room_s)
        if not wait_s:
            for name, rate in rates.items():
                self.add(name, rate, task.costs.get(name, 1), now)
            return None
        if recheck_s <= patience_s:
            self.keep_room(task, now + recheck_s)
        return Turn(_rounded_up(wait_s), _rounded_up(recheck_s))

    def add(self, name: str, rate: Rate, amount: int, at: float) -> None:
        """Add an amount, which can be negative, to what was spent at a time."""
        unit_s = rate.unit.total_seconds()
        slices = self.spent.setdefault(name, {})
        number = int(at / unit_s * _SLICES)
        leaves_at, total = slices.get(number, (0.0, 0))
        # The slack covers the time between the charge and the task's call.
        window_s = unit_s + rate_to_spec(rate).slack.total_seconds()
        slices[number] = max(leaves_at, at + window_s), max(total + amount, 0)

    def keep_room(self, task: Applicant, due_at: float) -> None:
        """Keep younger tasks from using what a task will need when it returns."""
        self.waiting.append(msgspec.structs.replace(task, due_at=due_at))
        self.waiting = sorted(self.waiting, key=lambda other: other.rank)[: 2 * LINE_LENGTH]

    def withdraw(self, ticket: str) -> None:
        """Stop keeping room for a task."""
        self.waiting = [other for other in self.waiting if other.ticket != ticket]

    def expire(self, now: float) -> None:
        """Drop the charges that have left their window, and the tasks that have not returned."""
        for name, slices in self.spent.items():
            self.spent[name] = {number: item for number, item in slices.items() if item[0] > now}
        self.paused_keys = {key: until for key, until in self.paused_keys.items() if until > now}
        self.waiting = [
            task
            for task in self.waiting
            if now - task.due_at < min(max(task.due_at - task.place / 1e6, _LEAST_GRACE_S), _MOST_GRACE_S)
        ]

    def needed_until(self) -> float:
        """Return when the last charge, wait or pause ends."""
        charges = (leaves_at for slices in self.spent.values() for leaves_at, _ in slices.values())
        return max(
            [self.paused_until, *self.paused_keys.values(), *charges, *(task.due_at for task in self.waiting)]
        )

    def _time_until_room(self, name: str, rate: Rate, needed: int, now: float) -> float:
        whole_windows = max(needed - 1, 0) // rate.limit
        room = rate.limit * (whole_windows + 1) - needed
        wait_s = 0.0
        for leaves_at, total in sorted(self.spent.get(name, {}).values(), reverse=True):
            if (room := room - total) < 0:
                wait_s = leaves_at - now
                break
        return wait_s + whole_windows * rate.unit.total_seconds()


class SharedAccount:
    """An account in the coordination store. Its methods raise `CoordinationError` during an outage.

    Args:
        name: The name of the permit queue in front of it.
        rates: The rates as the plan has them, by name. The plain `rate` has an empty name.
    """

    def __init__(self, store: Coordination, name: str, rates: Mapping[str, str]) -> None:
        self._store = store
        self.name = name
        self.declared = rates
        self.rates = {unit: parse_rate(text, HIGHEST_COST) for unit, text in rates.items()}
        self.rate_text = describe_rates(rates)

    def read(self) -> RateAccount:
        """Return the stored state."""
        return self._load()[0]

    def change[T](self, update: Callable[[RateAccount, float], T]) -> T:
        """Apply a function of the account and the time atomically, and return its result. It may be called again."""
        for attempt in range(_WRITE_ATTEMPTS):
            account, version = self._load()
            now = self._store.clock.now()
            account.expire(now)
            before = msgspec.msgpack.encode(account)
            result = update(account, now)
            after = msgspec.msgpack.encode(account)
            ttl = timedelta(seconds=max(account.needed_until() - now, 0) + _MOST_GRACE_S)
            if after == before or self._store.compare_and_swap(self.name, version, after, ttl) != ABSENT:
                return result
            time.sleep(random() * attempt / 200)  # noqa: S311 - jitter
        raise CoordinationUnavailable(
            "FLOW-050", "too many workers are changing the rate at once.", fix="give the limit a concurrency"
        )

    def withdraw(self, task_id: str) -> None:
        """Stop keeping room for a task that will not run."""
        self.change(lambda account, _: account.withdraw(digest_if_too_long(task_id)))

    def time_until_reservation(self, task_id: str) -> timedelta | None:
        """Return the time until a deferred task asks again, or None if it is not waiting here."""
        for task in self.read().waiting:
            if task.ticket == digest_if_too_long(task_id):
                return timedelta(seconds=max(task.due_at - self._store.clock.now(), 0))
        return None

    def _load(self) -> tuple[RateAccount, int]:
        if (found := self._store.load_document(self.name)) is None:
            return RateAccount(), ABSENT
        return decode_account(found.value), found.version


def _rounded_up(seconds: float) -> timedelta:
    return timedelta(milliseconds=math.ceil(seconds * 1000))


def decode_account(stored: bytes) -> RateAccount:
    """Return the account that a document contains."""
    return msgspec.msgpack.decode(stored, type=RateAccount)


def describe_rates(rates: Mapping[str, str]) -> str:
    """Return named rates as text, such as "500/m, 90000 tokens/m"."""
    return ", ".join(text.replace("/", f" {name}/") if name else text for name, text in rates.items())
