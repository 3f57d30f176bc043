"""Rate limits, which bound how often a task starts across all workers."""

from __future__ import annotations

from datetime import timedelta
from random import random

from celeriac.coordination import Coordination, RateSpec
from celeriac.errors import CoordinationError, NotNow
from celeriac.events import emit
from celeriac.flow.names import digest_if_too_long
from celeriac.units import Rate, format_duration, parse_rate

#: The tolerance for early or late starts, as a fraction of the rate's unit. It is at most one second.
_SLACK, _MOST_SLACK = 10, timedelta(seconds=1)
#: How long a task is deferred while the store is unavailable.
_BLIND_WAIT = timedelta(seconds=5)


def rate_to_spec(rate: Rate) -> RateSpec:
    """Return the interval and slack with which no window of the rate's unit has more starts than allowed.

    The slack lets a broker deliver slightly late without a start being wasted. The interval is longer to compensate.
    """
    slack = min(rate.unit / _SLACK, _MOST_SLACK)
    # Round up to a microsecond, because a slightly shorter interval would allow one start too many.
    return RateSpec(-((rate.unit + slack) // -rate.most), slack)


class SharedRateLimiter:
    """A rate limit that all workers share. It is safe to use from several threads, and after a fork."""

    def __init__(self, plan: str, task: str, rate_text: str, store: Coordination) -> None:
        """Raise `ValueError` if `rate_text` is not a rate. The plan's name lets several plans share a store."""
        self._task = task
        self.said = rate_text
        self._pace = rate_to_spec(parse_rate(rate_text))
        self._store = store
        self._key = f"rate:{digest_if_too_long(f'{plan}:{task}')}"

    def admit_run(self, task_id: str, patience: timedelta | None) -> None:
        """Let a task start if the rate limit allows it, and otherwise reserve a later start time for it.

        Args:
            patience: The time until the task expires, if it does.

        Raises:
            NotNow: If the task must wait for its turn, or the store is unavailable.
        """
        try:
            wait = self._store.request_rate_slot(self._key, digest_if_too_long(task_id), self._pace, patience)
        except CoordinationError as error:
            emit("flow", "rate.blind", task=self._task, error=error.message)
            raise NotNow(
                "FLOW-006",
                f"{self._task} is deferred because its rate limit of {self.said} cannot be checked: "
                f"{error.message}",
                wait=_BLIND_WAIT * (0.5 + random() / 2),  # noqa: S311 - jitter, so that tasks do not retry together
                at=error.at,
                fix=error.fix,
            ) from error
        if wait:
            raise self._deferral_error(wait, patience)

    def time_until_reservation(self, task_id: str) -> timedelta | None:
        """Return the time until a deferred task's reserved start, or None if it has no reservation."""
        return self._store.time_until_reservation(self._key, digest_if_too_long(task_id))

    def _deferral_error(self, wait: timedelta, patience: timedelta | None) -> NotNow:
        after = format_duration(timedelta(seconds=max(round(wait.total_seconds()), 1)))
        if patience is not None and wait > patience:
            return NotNow(
                "FLOW-007",
                f"the task would expire before the rate limit of {self.said} lets it start, in {after}.",
                wait=patience,
                fix="raise the rate, increase expires, or send fewer tasks",
            )
        return NotNow(
            "FLOW-005",
            f"its rate limit of {self.said} is reached; it can start in {after}.",
            wait=wait,
            fix="no action is needed; it runs at that time",
        )
