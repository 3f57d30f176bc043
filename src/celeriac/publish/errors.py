"""Publishing errors. All are subclasses of kombu's `OperationalError`, which stock Celery raises."""

from collections.abc import Iterable, Sequence

from kombu.exceptions import OperationalError

from celeriac.errors import SendingError


class NotSent(SendingError, OperationalError):
    """The broker did not accept a task within the sending deadline.

    `sent_nothing` is False if the broker or the spool may have stored the task without confirming it.
    """

    sent_nothing = True


class PartlySent(NotSent):
    """The broker failed after it had accepted part of a batch.

    Attributes:
        sent: The ids of the tasks that the broker confirmed, in order.
        unsent: The ids of the tasks that were not sent.
        in_doubt: The ids of the tasks that were transmitted but not confirmed. They may or may not run.
    """

    sent_nothing = False

    def __init__(
        self,
        code: str,
        message: str,
        *,
        sent: Sequence[str],
        unsent: Sequence[str],
        in_doubt: Sequence[str] = (),
        at: str | None = None,
        known: Iterable[str] = (),
        fix: str | None = None,
    ) -> None:
        super().__init__(code, message, at=at, known=known, fix=fix)
        self.sent = tuple(sent)
        self.unsent = tuple(unsent)
        self.in_doubt = tuple(in_doubt)


class CommandNotSent(OperationalError, ConnectionError):
    """A control command or an event could not be published.

    It is also a `ConnectionError`, so that a worker that contacts its peers during a broker restart reconnects instead
    of exiting.
    """
