"""Bursts: a sender that sends in a loop tells consumers to fetch less often.

A consumer that fetches each message as it arrives makes three commits per task. Those compete with the sender for the
write lock and the CPU, and slow it down so much that no batch ever forms.
"""

from celeriac.system.posix import IS_POSIX

if IS_POSIX:
    import resource


#: The interval between a consumer's fetches during a burst.
BURST_PAUSE_S = 0.015
#: How long a burst lasts after a consumer has read its last announcement.
BURST_LASTS_S = 0.04
#: A burst starts with this many consecutive sends.
_BURST_SENDS = 32
#: The additional sends that are required after a false start.
_PENALTY_SENDS = 512
_THIS_THREAD: int = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF) if IS_POSIX else 0


def count_sleeps() -> int:
    """Return how often this thread has blocked, or its whole process outside Linux. Some sandboxes always return 0."""
    return resource.getrusage(_THIS_THREAD).ru_nvcsw


class SendStreak:
    """Counts the sends between which the sender has not blocked, and so cannot have waited for a result."""

    def __init__(self) -> None:
        self._sends = 0
        self._sleeps = 0

    def start_send(self, sleeps: int) -> bool:
        """Return whether the send that starts now is part of a burst. `sleeps` is from `count_sleeps`."""
        if sleeps and sleeps == self._sleeps:
            self._sends += 1
        elif self._sends == _BURST_SENDS:
            # On a slow disk, a result is ready when its send returns. Only the pause has made this caller wait.
            self._sends = -_PENALTY_SENDS
        else:
            self._sends = min(self._sends + 1, 0)
        return self._sends >= _BURST_SENDS

    def end_send(self, sleeps: int) -> None:
        """Record the end of a send, whose own waits for the lock and the disk do not count."""
        self._sleeps = sleeps
