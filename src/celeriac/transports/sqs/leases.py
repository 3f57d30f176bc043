"""Leases that keep a channel's unacknowledged messages invisible to other workers while this process is alive.

SQS redelivers a message when its visibility timeout ends, even if a worker is still running it. Each receive
therefore sets a one-minute timeout, and a thread renews it for as long as the message is held. Tasks can run for
hours, and a killed worker's messages are redelivered within a minute.
"""

import math
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from itertools import batched, groupby

lazy from botocore.client import BaseClient

from celeriac.events import emit
from celeriac.system.loops import BackgroundLoop
from celeriac.transports.lease import report_lease_error
from celeriac.transports.lease_timing import LeaseTiming
from celeriac.transports.sqs.errors import FAILURES, is_refused_access, is_transient_error

#: The maximum number of messages in one SQS call.
BATCH_MAX = 10
#: The visibility timeout, unless the transport option `lease` is set.
LEASE_S = 60


class VisibilityTimeoutRenewer:
    """Keeps extending the visibility timeout of a channel's unacknowledged SQS messages. Thread-safe.

    Args:
        client: Returns the boto3 client for a queue URL.
        limit: Returns the maximum number of held messages, or 0 if there is no limit.
        lease_s: The visibility timeout.
    """

    def __init__(
        self, client: Callable[[str], BaseClient], limit: Callable[[], int], lease_s: int = LEASE_S
    ) -> None:
        self.lease_s = lease_s
        self._client = client
        self._limit = limit
        self._changed = threading.Condition()
        # Serializes visibility changes, so that a late renewal cannot hide a requeued message.
        self._visibility_lock = threading.Lock()
        self._held: dict[str, str] = {}
        # Acknowledged messages that could not be deleted yet.
        self._pending_deletions: dict[str, str] = {}
        #: The error with which SQS denies deletions, by queue URL, for as long as it does.
        self.denied_deletions: dict[str, Exception] = {}
        self._is_renewal_unanswered = False
        self._reserved_capacity = 0
        self._is_closed = False
        interval_s = LeaseTiming(lease_s).renew_every_s
        self._loop = BackgroundLoop(
            "sqs-leases",
            self._renew_and_delete,
            interval_s,
            first_delay_s=interval_s,
            on_error=report_lease_error,
        )

    @property
    def reaches_server(self) -> bool:
        """False while the held messages cannot be renewed because SQS is unavailable."""
        return not (self._is_renewal_unanswered and self._held)

    # Capacity.

    def free_prefetch_capacity(self) -> int:
        """Return how many messages may be requested now, up to the SQS limit of ten."""
        with self._changed:
            return self._free_prefetch_capacity()

    def reserve_capacity(self, timeout_s: float) -> int:
        """Wait for capacity and reserve it until the caller calls `release_capacity`.

        Returns:
            The number of messages reserved, or 0 after a timeout.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or self._free_prefetch_capacity(), timeout_s)
            reserved = 0 if self._is_closed else self._free_prefetch_capacity()
            self._reserved_capacity += reserved
            return reserved

    def release_capacity(self, reserved: int) -> None:
        """Release capacity reserved by `reserve_capacity`.

        Call this after passing the received messages to `start_renewing`.
        """
        with self._changed:
            self._reserved_capacity -= reserved
            self._changed.notify_all()

    def notify_prefetch_limit_changed(self) -> None:
        """Wake the waiting threads after the limit has changed."""
        with self._changed:
            self._changed.notify_all()

    def _free_prefetch_capacity(self) -> int:
        limit = self._limit()
        return (
            BATCH_MAX
            if not limit
            else max(min(limit - len(self._held) - self._reserved_capacity, BATCH_MAX), 0)
        )

    # Held messages.

    def start_renewing(self, url: str, handles: Iterable[str]) -> None:
        """Start renewing the leases of newly received messages."""
        with self._changed:
            self._held |= dict.fromkeys(handles, url)
            self._is_renewal_unanswered = False
            if not self._is_closed:
                self._loop.start()

    def delete_message(self, url: str, handle: str) -> None:
        """Delete a message. If that fails, the message stays invisible and the deletion is retried."""
        try:
            self._delete(url, handle)
        except FAILURES as error:
            emit("broker", "sqs.not_deleted", queue=queue_name_from_url(url), error=error)
            with self._changed:
                self._pending_deletions[handle] = url
                if not self._is_closed:
                    self._loop.start()
        finally:
            self.stop_renewing(handle)

    def _delete(self, url: str, handle: str) -> None:
        try:
            self._client(url).delete_message(QueueUrl=url, ReceiptHandle=handle)
        except FAILURES as error:
            if is_refused_access(error):
                self.denied_deletions[url] = error
            elif not is_transient_error(error):
                self.denied_deletions.pop(url, None)
            raise
        self.denied_deletions.pop(url, None)

    def make_visible_after_delay(self, url: str, handle: str, seconds: int) -> None:
        """Release a message and make it visible again after `seconds`, or immediately if that is 0.

        If the call fails, the message becomes visible when its lease expires.
        """
        with self._visibility_lock:
            self.stop_renewing(handle)
            try:
                self._client(url).change_message_visibility(
                    QueueUrl=url, ReceiptHandle=handle, VisibilityTimeout=seconds
                )
            except FAILURES as error:
                emit(
                    "broker",
                    "sqs.not_given_back",
                    queue=queue_name_from_url(url),
                    lease_s=self.lease_s,
                    error=error,
                )

    def stop_renewing(self, handle: str) -> None:
        """Stop renewing a message's lease, without changing its visibility timeout."""
        with self._changed:
            self._held.pop(handle, None)
            self._changed.notify_all()

    def close(self) -> None:
        """Stop renewing leases. Messages that are still held are redelivered when their leases expire."""
        self._retry_deletions()
        with self._changed:
            self._is_closed = True
            self._loop.stop()
            self._changed.notify_all()

    # The renewal thread.

    def _renew_and_delete(self) -> None:
        self.renew()
        self._retry_deletions(within_s=self._loop.interval_s / 2)

    def _retry_deletions(self, within_s: float = math.inf) -> None:
        """Retry the failed deletions. The time limit keeps a backlog from delaying the next renewal."""
        deadline = time.monotonic() + within_s
        with self._changed:
            pending_deletions = dict(self._pending_deletions)
        denied_urls = set()
        for handle, url in pending_deletions.items():
            if url in denied_urls or time.monotonic() > deadline:
                continue
            try:
                self._delete(url, handle)
            except FAILURES as error:
                if is_transient_error(error):
                    return
                if is_refused_access(error):
                    denied_urls.add(url)
                    continue
            with self._changed:
                self._pending_deletions.pop(handle, None)

    def renew(self) -> None:
        """Renew the leases of all held messages."""
        with self._changed:
            held = sorted({**self._held, **self._pending_deletions}.items(), key=lambda item: item[1])
        for url, group in groupby(held, key=lambda item: item[1]):
            handles = [handle for handle, _ in group]
            for chunk in batched(handles, BATCH_MAX):
                self._renew_batch(url, chunk)

    def _renew_batch(self, url: str, handles: Sequence[str]) -> None:
        with self._visibility_lock:
            with self._changed:
                held_handles = [
                    handle for handle in handles if handle in self._held or handle in self._pending_deletions
                ]
            if not held_handles:
                return
            entries = [
                {"Id": str(number), "ReceiptHandle": handle, "VisibilityTimeout": self.lease_s}
                for number, handle in enumerate(held_handles)
            ]
            try:
                response = self._client(url).change_message_visibility_batch(QueueUrl=url, Entries=entries)
                self._is_renewal_unanswered = False
            except FAILURES as error:
                self._is_renewal_unanswered = is_transient_error(error)
                emit(
                    "broker",
                    "sqs.not_renewed",
                    queue=queue_name_from_url(url),
                    count=len(held_handles),
                    error=error,
                )
                return
        for failed in response.get("Failed", ()):
            with self._changed:
                # The usual cause is that the message has been acknowledged in the meantime.
                is_held = held_handles[int(failed["Id"])] in self._held
            if is_held:
                reason = failed.get("Message") or failed.get("Code")
                emit("broker", "sqs.not_renewed", queue=queue_name_from_url(url), count=1, error=reason)


def queue_name_from_url(url: str) -> str:
    """Return the name of the queue at a URL."""
    return url.rpartition("/")[2]
