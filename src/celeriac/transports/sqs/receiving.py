"""Receiving from SQS, with one thread per queue that polls while the consumer has capacity.

While messages keep arriving, a thread reserves capacity and then polls without waiting, so that several queues
together do not exceed the prefetch limit. Once its queue is empty, it long-polls without a reservation, which
would starve the other queues. Messages from a long poll that exceed the capacity are given back immediately.

kombu polls with a chain of callbacks in the worker's event loop, and one failed response stops it permanently
(Celery issues 3877, 3990 and 8243, and kombu issue 1127). A thread that makes blocking calls can simply retry.
"""

import threading
import time
from collections.abc import Callable

from celeriac.events import emit
from celeriac.system.backoff import Backoff
from celeriac.transports.sqs.errors import is_transient_error
from celeriac.transports.sqs.leases import BATCH_MAX, VisibilityTimeoutRenewer
from celeriac.transports.sqs.redrive import SqsMessage

#: The duration of a long poll, which returns as soon as a message arrives. A stopping worker waits at most this
#: long.
LONG_POLL_S = 5
_CAPACITY_WAIT_S = 1.0
#: A poll that takes this much longer than its duration counts as an outage.
_OVERDUE_S = 10.0
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.5, 10.0


class QueuePollingThread:
    """A thread that receives one queue's messages until it is stopped, and retries after any error.

    Args:
        queue: The queue's name.
        url: Returns the queue's URL, recreating the queue if it was deleted.
        receive: Polls SQS, given the URL, the maximum number of messages and the seconds to wait.
        take: Called with the URL and each accepted message.
        give_back: Called with the URL and each message that is not accepted.
        may_exceed_limit: Returns whether the queue at a URL must accept messages beyond the capacity.
        leases: The channel's leases, or None if messages are consumed without acknowledgements.
        wait_s: The duration of a long poll.
        idle_pause_s: The pause after an empty poll if `wait_s` is 0.
    """

    def __init__(
        self,
        queue: str,
        *,
        url: Callable[[], str],
        receive: Callable[[str, int, int], list[SqsMessage]],
        take: Callable[[str, SqsMessage], None],
        give_back: Callable[[str, SqsMessage], None],
        may_exceed_limit: Callable[[str], bool],
        leases: VisibilityTimeoutRenewer | None,
        wait_s: int = LONG_POLL_S,
        idle_pause_s: float = 1.0,
    ) -> None:
        self._queue = queue
        self._url, self._receive, self._on_message = url, receive, take
        self._give_back, self._may_exceed_limit = give_back, may_exceed_limit
        self._leases = leases
        self._wait_s, self._idle_pause_s = wait_s, idle_pause_s
        self._last_poll_had_messages = False
        self._is_starting = True
        self._error: Exception | None = None
        self._overdue_at: float | None = None
        self._stopping = threading.Event()
        self._thread = threading.Thread(
            target=self._poll_until_stopped, name=f"celeriac-sqs-{queue}", daemon=True
        )
        self._thread.start()

    @property
    def problem(self) -> Exception | str | None:
        """Why the queue is not known to be readable, or None if it is."""
        if self._error is None and self._is_overdue():
            return "SQS does not respond"
        return self._error or ("waiting for the first response from SQS" if self._is_starting else None)

    @property
    def reaches_server(self) -> bool:
        """False if SQS is unavailable. A refusal is a response."""
        error = self._error
        return not self._is_overdue() and (error is None or not is_transient_error(error))

    @property
    def is_alive(self) -> bool:
        """Whether the thread is still running."""
        return self._thread.is_alive()

    def stop(self) -> None:
        """Stop polling. Messages from a poll in progress are given back."""
        self._stopping.set()

    def join(self, since: float | None = None) -> None:
        """Wait for the current poll. Messages sent to an exited process would stay invisible for a whole lease.

        `since` is the monotonic time at which the caller began to wait for several receivers.
        """
        waited_s = 0.0 if since is None else time.monotonic() - since
        self._thread.join(max(self._wait_s + 2.0 - waited_s, 0.0))

    def _is_overdue(self) -> bool:
        overdue_at = self._overdue_at
        return overdue_at is not None and time.monotonic() > overdue_at

    def _poll_until_stopped(self) -> None:
        backoff, pause_s = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S), 0.0
        while not self._stopping.is_set():
            try:
                self._poll_once()
            except Exception as error:
                # Survive and report any error. Otherwise the queue would silently lose its consumer.
                pause_s = backoff.next_delay_s()
                emit("broker", "sqs.waiting", queue=self._queue, pause_s=pause_s, error=error)
                self._last_poll_had_messages = False
                self._stopping.wait(pause_s)
            else:
                if pause_s and self._error is None:
                    emit("broker", "sqs.reading_again", queue=self._queue)
                    pause_s = 0.0
                    backoff.reset()

    def _poll_once(self) -> None:
        """Poll once, or wait briefly for capacity."""
        leases = self._leases
        # While the worker is not ready, ask for an immediate response.
        wait_s = 0 if self.problem else self._wait_s
        if leases is None:
            url, messages = self._poll(BATCH_MAX, wait_s)
            for message in messages:
                self._on_message(url, message)
        elif self._last_poll_had_messages or not (free := leases.free_prefetch_capacity()):
            self._poll_with_reservation(leases)
            return
        else:
            url, messages = self._poll(free, wait_s)
            if messages:
                reserved = leases.reserve_capacity(0)
                self._accept_messages(leases, url, messages, reserved)
        if not messages and not self._wait_s:
            self._stopping.wait(self._idle_pause_s)

    def _poll_with_reservation(self, leases: VisibilityTimeoutRenewer) -> None:
        reserved = leases.reserve_capacity(_CAPACITY_WAIT_S)
        if not reserved:
            # A full worker cannot poll, possibly for hours. Only a refusal is likely to outlast that.
            self._is_starting = False
            if self._error is not None and is_transient_error(self._error):
                self._error = None
            return
        try:
            url, messages = ("", []) if self._stopping.is_set() else self._poll(reserved, 0)
        except BaseException:
            leases.release_capacity(reserved)
            raise
        self._accept_messages(leases, url, messages, reserved)

    def _poll(self, count: int, wait_s: int) -> tuple[str, list[SqsMessage]]:
        self._overdue_at = time.monotonic() + wait_s + _OVERDUE_S
        try:
            url = self._url()
            messages = self._receive(url, count, wait_s)
        except Exception as error:
            self._error = error
            raise
        finally:
            self._overdue_at = None
        self._error, self._is_starting = None, False
        self._last_poll_had_messages = bool(messages)
        return url, messages

    def _accept_messages(
        self, leases: VisibilityTimeoutRenewer, url: str, messages: list[SqsMessage], reserved: int
    ) -> None:
        """Pass up to `reserved` messages to the channel, give back the rest, and release the reservation."""
        try:
            if self._stopping.is_set():
                accepted = []
            elif len(messages) > reserved and self._may_exceed_limit(url):
                accepted = messages
            else:
                accepted = messages[:reserved]
            if accepted:
                leases.start_renewing(url, (message["ReceiptHandle"] for message in accepted))
        finally:
            leases.release_capacity(reserved)
        failure: Exception | None = None
        for message in accepted:
            try:
                self._on_message(url, message)
            except Exception as error:
                # Let its lease expire. If it stayed held, it would not run until this process exited.
                leases.stop_renewing(message["ReceiptHandle"])
                failure = error
        for message in messages[len(accepted) :]:
            self._give_back(url, message)
        if failure is not None:
            raise failure
