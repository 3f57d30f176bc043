"""The two ways to empty a queue.

Receiving and deleting is exact, but reaches only the ready messages. SQS's PurgeQueue also removes the delayed and
hidden ones, but for up to a minute after it has returned, it can delete newly sent messages too.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

from botocore.exceptions import ClientError

from celeriac.events import emit
from celeriac.transports.sqs.clients import ClientCache
from celeriac.transports.sqs.errors import FAILURES, is_transient_error, sqs_error_code
from celeriac.transports.sqs.leases import BATCH_MAX, LEASE_S, queue_name_from_url

_MESSAGES_PER_THREAD = 200
_THREADS_MAX = 16
#: Only a long poll asks all of SQS's servers, so only a long poll shows that the queue is empty.
_WAIT_S = 1
#: How long SQS may keep deleting messages after PurgeQueue.
PURGE_S = 60.0


def delete_all_messages(clients: ClientCache, url: str) -> None:
    """Call PurgeQueue, and wait until it has ended, so that a message sent after this returns is safe.

    botocore's errors propagate.
    """

    def wait_for_purge() -> None:
        emit("broker", "sqs.purging", queue=queue_name_from_url(url), wait_s=PURGE_S)
        time.sleep(PURGE_S)

    try:
        clients.quick(url).purge_queue(QueueUrl=url)
    except FAILURES as error:
        if not (sqs_error_code(error).endswith("PurgeQueueInProgress") or is_transient_error(error)):
            raise
        # An earlier purge may spare the messages that were sent after it, and an unanswered one may have started.
        wait_for_purge()
        clients.quick(url).purge_queue(QueueUrl=url)
    wait_for_purge()


def delete_ready_messages(clients: ClientCache, url: str, expected: int) -> int:
    """Delete a queue's ready messages, of which there are about `expected`, and return their number.

    botocore's errors propagate.
    """
    started_at_ms = time.time() * 1000
    threads = min(expected // _MESSAGES_PER_THREAD + 1, _THREADS_MAX)
    batch_sizes: list[int] = []

    def delete_batches() -> None:
        while messages := (
            clients.get(url)
            .receive_message(
                QueueUrl=url,
                MaxNumberOfMessages=BATCH_MAX,
                WaitTimeSeconds=_WAIT_S,
                VisibilityTimeout=LEASE_S,
                MessageSystemAttributeNames=["SentTimestamp"],
            )
            .get("Messages")
        ):
            entries = [
                {"Id": str(number), "ReceiptHandle": message["ReceiptHandle"]}
                for number, message in enumerate(messages)
            ]
            response = clients.quick(url).delete_message_batch(QueueUrl=url, Entries=entries)
            for failed in response.get("Failed", ()):
                raise ClientError({"Error": failed}, "DeleteMessageBatch")
            batch_sizes.append(len(entries))
            # A queue with active senders never becomes empty.
            has_new = any(int(message["Attributes"]["SentTimestamp"]) > started_at_ms for message in messages)
            if has_new and sum(batch_sizes) >= expected:
                return

    with ThreadPoolExecutor(threads, "celeriac-sqs-purge") as pool:
        for future in [pool.submit(delete_batches) for _ in range(threads)]:
            future.result()
    return sum(batch_sizes)
