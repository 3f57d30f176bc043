"""Receiving from SQS, with one thread per queue that polls while the consumer has capacity.

While messages keep arriving, a thread reserves capacity and then polls without waiting, so that several queues
together do not exceed the prefetch limit. Once its queue is empty, it long-polls without a reservation, which
would starve the other queues. Messages from a long poll that exceed the capacity are requeued immediately.

kombu polls with a chain of callbacks in the worker's event loop, and one failed response stops it permanently
(Celery issues 3877, 3990 and 8243, and kombu issue 1127). A thread that makes blocking calls can simply retry.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from celeriac.events import emit
from celeriac.transports.sqs.leases import BATCH_MAX, VisibilityTimeoutRenewer

#: The duration of a long poll, which returns as soon as a message arrives. A stopping worker waits at most this
#: long.
LONG_POLL_S = 5
_CAPACITY_WAIT_S = 1.0
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.5, 10.0

Message = dict[str, Any]


class QueuePollingThread:
    """A thread that receives one queue's messages until it is stopped, and retries after any error.

    Args:
        queue: The queue's name.
        url: Returns the queue's URL, recreating the queue if it was deleted.
        receive: Polls SQS, given the URL, the maximum number of messages and the seconds to wait.
        take: Called with the URL and each accepted message.
        leases: The channel's leases, or None if messages are consumed without acknowledgements.
        wait_s: The duration of a long poll.
    """

    def __init__(
        self,
        queue: str,
        *,
        url: Callable[[], str],
        receive: Callable[[str, int, int], list[Message]],
        take: Callable[[str, Message], None],
        leases: VisibilityTimeoutRenewer | None,
        wait_s: int = LONG_POLL_S,
    ) -> None:
        self._queue = queue
        self._url, self._receive, self._on_message = url, receive, take
        self._leases = leases
        self._wait_s = wait_s
        self._last_poll_had_messages = False
        self._stopping = threading.Event()
        self._thread = threading.Thread(
            target=self._poll_until_stopped, name=f"celeriac-sqs-{queue}", daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        """Stop polling. Messages from a poll in progress are requeued."""
        self._stopping.set()

    def join(self) -> None:
        """Wait for the current poll. Messages sent to an exited process would stay invisible for a whole lease."""
        self._thread.join(self._wait_s + 2.0)

    def _poll_until_stopped(self) -> None:
        pause_s = 0.0
        while not self._stopping.is_set():
            try:
                self._poll_once()
            except Exception as error:
                # Survive and report any error. Otherwise the queue would silently lose its consumer.
                pause_s = min(pause_s * 2, _LONGEST_PAUSE_S) or _FIRST_PAUSE_S
                emit("broker", "sqs.waiting", queue=self._queue, pause_s=pause_s, error=error)
                self._last_poll_had_messages = False
                self._stopping.wait(pause_s)
            else:
                if pause_s:
                    emit("broker", "sqs.reading_again", queue=self._queue)
                pause_s = 0.0

    def _poll_once(self) -> None:
        """Poll once, or wait briefly for capacity."""
        leases, url = self._leases, self._url()
        if leases is None:
            for message in self._receive(url, BATCH_MAX, self._wait_s):
                self._on_message(url, message)
        elif self._last_poll_had_messages or not leases.free_prefetch_capacity():
            claimed = leases.reserve_capacity(_CAPACITY_WAIT_S)
            try:
                if claimed and not self._stopping.is_set():
                    messages = self._receive(url, claimed, 0)
                    self._last_poll_had_messages = bool(messages)
                    self._accept_messages_and_requeue_surplus(leases, url, messages, claimed)
            finally:
                leases.release_capacity(claimed)
        else:
            messages = self._receive(url, leases.free_prefetch_capacity(), self._wait_s)
            self._last_poll_had_messages = bool(messages)
            self._accept_messages_and_requeue_surplus(leases, url, messages, leases.free_prefetch_capacity())

    def _accept_messages_and_requeue_surplus(
        self, leases: VisibilityTimeoutRenewer, url: str, messages: list[Message], capacity: int
    ) -> None:
        """Pass up to `capacity` received messages to the channel, and make the rest visible in SQS again."""
        accepted = [] if self._stopping.is_set() else messages[:capacity]
        leases.start_renewing(url, (message["ReceiptHandle"] for message in accepted))
        for message in messages[len(accepted) :]:
            leases.make_visible_after_delay(url, message["ReceiptHandle"], 0)
        failure: Exception | None = None
        for message in accepted:
            try:
                self._on_message(url, message)
            except Exception as error:
                # Let its lease expire. If it stayed held, it would not run until this process exited.
                leases.stop_renewing(message["ReceiptHandle"])
                failure = error
        if failure is not None:
            raise failure
