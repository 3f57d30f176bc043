"""The state of one send: the rest of its deadline, its retries, and whether a server may already have its messages."""

import random
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from celeriac.system.deadlines import time_left_s, waiting_clock

#: A deadline covers three timeouts of the connection: the first attempt's reply, a reconnect, and the retry's reply.
ATTEMPTS_PER_DEADLINE = 3
#: The minimum retry delay. kombu's policy starts with none, which would overload a failing server.
MIN_PAUSE_S = 0.05
#: The coordination store gets one more deadline for each this many messages.
_MESSAGES_PER_DEADLINE = 100


class Send:
    """One call of `apply_async`, one group, or one batch of stored messages.

    The deadline is a budget that only waiting uses up: for a pooled connection, for a server, or before a retry. The
    sender's own work, such as importing a driver or encoding messages, says nothing about a server and is free.

    Attributes:
        left_s: The rest of the deadline.
        may_retry: Whether a failed attempt may be repeated.
        policy: Celery's retry policy.
        failures: The number of attempts that have failed.
        last_attempt_s: How long the last attempt waited for the broker.
        in_doubt: Whether a server may already have accepted the messages that are being sent.
        has_connection: False if the pool had no publisher free in time. The messages then go to the fallback.
        is_stored: Whether the messages stay in the spool or the outbox until a send of them has succeeded.
        keeps_turns: Whether the reservations of ordered calls must outlast a failure or a crash. The next send of
            stored messages omits those that the broker already has, and so would not renew their reservations.
    """

    may_retry = True
    policy: Mapping[str, Any] = {}
    failures = 0
    last_attempt_s = 0.0
    in_doubt = False
    has_connection = True
    is_stored = False
    keeps_turns = False
    _store_extra_s = 0.0

    def __init__(self, deadline_s: float) -> None:
        self.deadline_s = deadline_s
        self.left_s = deadline_s

    def restart(self) -> None:
        """Begin a new deadline, for the next batch or for another round of attempts."""
        self.left_s = self.deadline_s
        self.failures = 0

    def has_time_for(self, duration_s: float) -> bool:
        """Return whether a wait would end before the deadline, and before that of an enclosing operation."""
        return duration_s < time_left_s(self.left_s)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the block against the deadline."""
        started_at = waiting_clock()
        try:
            yield
        finally:
            self.left_s -= waiting_clock() - started_at

    def pause(self, duration_s: float) -> None:
        """Sleep, which counts against the deadline."""
        with self.waiting():
            time.sleep(duration_s)

    def allow_store_time_for(self, message_count: int) -> None:
        """Give the coordination store more time for a large send. The broker gets none of it."""
        self._store_extra_s = self.deadline_s * (message_count // _MESSAGES_PER_DEADLINE)

    @property
    def store_left_s(self) -> float:
        """The time that is left for the coordination store."""
        return self.left_s + self._store_extra_s

    def count_store_wait(self, waited_s: float) -> None:
        """Count a request to the coordination store against its extra time first, and then against the deadline."""
        from_extra_s = min(waited_s, self._store_extra_s)
        self._store_extra_s -= from_extra_s
        self.left_s -= waited_s - from_extra_s

    def retry_delay_s(self) -> float:
        """Return the pause before the next attempt."""
        first_s = self.policy.get("interval_start", 0)
        step_s = self.policy.get("interval_step", 0.2)
        longest_s = self.policy.get("interval_max", 1)
        delay_s: float = min(first_s + step_s * (self.failures - 1), longest_s)
        return max(delay_s, MIN_PAUSE_S) * random.uniform(0.8, 1.0)  # noqa: S311
