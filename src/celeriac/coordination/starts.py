"""The protocol for the copies of running tasks whose messages the broker no longer has."""

from datetime import timedelta
from typing import Literal, NamedTuple, Protocol

#: How long the store remembers that a message's task has ended. A lost acknowledgement leads to a redelivery sooner.
ENDED_KEPT = timedelta(minutes=2)
#: The number of starts that `held_by` returns by default.
PAGE_SIZE = 20


class Start(NamedTuple):
    """The start of a message's task.

    Attributes:
        key: The same for every delivery of the message. It contains no space.
        holder: The process that answers for the task. It contains no space.
        run: Sixteen characters that tell this start from the others with its key.
        is_redelivery: Whether the message may have been delivered before.
        copy: The message.
    """

    key: str
    holder: str
    run: str
    is_redelivery: bool
    copy: bytes


class StartStore(Protocol):
    """The starts of one plan. Its methods can be repeated, and raise the same errors as those of `Coordination`."""

    def add(self, start: Start) -> bool:
        """Store a start. Return False instead if its key has another one, and either of them is a redelivery."""

    def state(self, key: str) -> Literal["running", "ended"] | None:
        """Return the state of a message's task, or None if it has not started or has ended long ago."""

    def end(self, key: str) -> None:
        """Delete a start's copy, and remember the end for `ENDED_KEPT`."""

    def discard(self, key: str, run: str) -> None:
        """Delete a start whose task has not run."""

    def holders(self) -> set[str]:
        """Return the holders of the starts that have not ended."""

    def held_by(self, holder: str, limit: int = PAGE_SIZE) -> list[Start]:
        """Return up to `limit` starts of a holder."""

    def take_over(self, start: Start, holder: str) -> bool:
        """Give a start another holder. Return False if it has ended, or if a third holder has it."""

    def delete_expired(self) -> bool:
        """Delete a batch of ends that are no longer needed, and return whether more may remain."""
