"""Estimates of when queues will be empty, from their lengths in the last 90 seconds."""

import threading
from collections import deque
from collections.abc import Iterable

from celeriac.control.broker import QueueReport
from celeriac.system.clock import SYSTEM, Clock

#: The number of samples to keep, their minimum interval, and the minimum period that an estimate needs.
_SAMPLES_MAX, _SAMPLE_INTERVAL_S, _MIN_PERIOD_S = 20, 3.0, 5.0
_MAX_SAMPLE_AGE_S = 90.0


class QueueDrainEstimator:
    """Recent samples of the queue lengths. Thread-safe."""

    def __init__(self, clock: Clock = SYSTEM) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._samples: deque[tuple[float, dict[str, int]]] = deque(maxlen=_SAMPLES_MAX)

    def record_queue_lengths(self, queues: Iterable[QueueReport]) -> None:
        """Record the current queue lengths."""
        now = self._clock.steady()
        with self._lock:
            if not self._samples or now - self._samples[-1][0] >= _SAMPLE_INTERVAL_S:
                self._samples.append((now, {queue.name: queue.ready for queue in queues}))

    def estimate_seconds_until_empty(self, queue: QueueReport) -> float | None:
        """Estimate the seconds until the queue is empty, or return None if it is not shrinking."""
        now = self._clock.steady()
        with self._lock:
            samples = [
                (at, lengths[queue.name])
                for at, lengths in self._samples
                if queue.name in lengths and now - at < _MAX_SAMPLE_AGE_S
            ]
        if not samples or now - samples[0][0] < _MIN_PERIOD_S:
            return None
        first_sampled_at, before = samples[0]
        drained = before - queue.ready
        return queue.ready * (now - first_sampled_at) / drained if drained > 0 and queue.ready else None
