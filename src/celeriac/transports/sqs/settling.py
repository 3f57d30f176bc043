"""What happens to a received message in the end: it is deleted, given back or left to a policy."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait

from celeriac.events import emit
from celeriac.transports.sqs import envelope
from celeriac.transports.sqs.clients import ClientCache
from celeriac.transports.sqs.errors import FAILURES
from celeriac.transports.sqs.leases import VisibilityTimeoutRenewer, queue_name_from_url
from celeriac.transports.sqs.redrive import QueueAttributeCache, SqsMessage, copy_request, needs_copy

_THREADS = 8


class BackgroundCalls:
    """Makes SQS calls in other threads, so that an outage cannot block a worker's event loop."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(_THREADS, "celeriac-sqs-calls")
        self._lock = threading.Lock()
        self._unfinished: set[Future[None]] = set()

    def submit(self, call: Callable[[], None]) -> Future[None]:
        """Start a call. After `close`, or while the interpreter exits, it is made in the caller's thread."""
        try:
            future = self._threads.submit(call)
        except RuntimeError:
            call()
            future = Future()
            future.set_result(None)
        with self._lock:
            self._unfinished.add(future)
        future.add_done_callback(self._forget)
        return future

    def close(self, timeout_s: float) -> None:
        """Wait for the calls, and cancel those that have not started in time."""
        with self._lock:
            unfinished = list(self._unfinished)
        wait(unfinished, timeout_s)
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _forget(self, future: Future[None]) -> None:
        with self._lock:
            self._unfinished.discard(future)


class MessageSettler:
    """Ends the leases of received messages. Its methods block, log SQS's errors, and are thread-safe."""

    def __init__(
        self, clients: ClientCache, attributes: QueueAttributeCache, leases: VisibilityTimeoutRenewer
    ) -> None:
        self._clients, self._attributes, self._leases = clients, attributes, leases

    def give_back(self, url: str, message: SqsMessage, delay_s: int = 0, *, was_seen: bool = False) -> None:
        """Return a message that has not failed, so that a redrive policy does not move it away.

        Args:
            url: The queue's URL.
            message: The message as SQS delivered it.
            delay_s: How long other consumers should not receive it.
            was_seen: Whether the consumer may have started its task.
        """
        handle = message["ReceiptHandle"]
        if needs_copy(url, message, self._attributes.max_receives(url), was_seen=was_seen):
            request = copy_request(url, message, min(delay_s, envelope.LONGEST_DELAY_S))
            try:
                self._clients.get(url).send_message(**request)
            except FAILURES as error:
                emit("broker", "sqs.not_copied", queue=queue_name_from_url(url), error=error)
            else:
                self._leases.delete_message(url, handle)
                return
        self._leases.make_visible_after_delay(url, handle, delay_s)

    def discard(self, url: str, handle: str) -> None:
        """Delete a rejected message, unless the queue has a redrive policy, which then moves it."""
        try:
            is_left_to_sqs = self._attributes.read(url).max_receives is not None
        except FAILURES:
            # When in doubt, the message must not be deleted.
            is_left_to_sqs = True
        if is_left_to_sqs:
            self._leases.stop_renewing(handle)
        else:
            self._leases.delete_message(url, handle)
