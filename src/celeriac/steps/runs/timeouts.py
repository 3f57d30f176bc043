"""Remembers which waits have timed out, so that a retry of the task does not start their timeouts again.

A failure is stored for good only once another step follows it, and an operator's replay must wait again. So a timeout
has an entry of its own, which only a replay removes.
"""

from msgspec.structs import replace

from celeriac.flow.identity import digest_of_arguments
from celeriac.steps.journals.documents import TIMEOUT, Entry
from celeriac.steps.runs.run import ResumableRun


class TimeoutRecord:
    """The timeout of the current attempt at a wait. Another attempt in the task's own code has its own.

    Args:
        subject: What is awaited, if the name of the wait does not determine that.
    """

    def __init__(self, steps: ResumableRun, wait: Entry, subject: str = "") -> None:
        self._steps, self._wait = steps, wait
        attempts = [
            (scope.name, steps.failures.count_failed(scope.name), scope.retries) for scope in steps.scopes()
        ]
        self._name = f"{wait.name}{TIMEOUT}{digest_of_arguments([attempts, subject])[:16]}"

    def deadline(self) -> float | None:
        """Return the deadline that this attempt has reached in an earlier run, if it has."""
        found = self._steps.journal.find(self._name)
        return found.wake_at if found else None

    def note(self, deadline: float) -> None:
        """Record that the deadline has passed. The next write of the journal includes that."""
        journal, wait = self._steps.journal, self._wait

        def is_superseded(other: Entry) -> bool:
            failure = journal.find(f"{other.step}\t{other.done}") if other.is_timeout else None
            return failure is not None and failure.finished_at is not None

        attempt = self._steps.failures.count_failed(wait.name) + 1
        entry = Entry(self._name, "sleep", wait.order, wait.started_at, within=wait.within)
        journal.note(replace(entry, wake_at=deadline, done=attempt), is_superseded)
