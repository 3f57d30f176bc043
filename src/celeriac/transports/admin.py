"""The interface for inspecting a broker without consuming from it."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Literal, Protocol, get_args

import msgspec

from celeriac.message import TaskMessage
from celeriac.pending.search_limits import search_stopped_error
from celeriac.transports.payload import decode_envelope

DeferralReason = Literal["rate", "breaker", "deploy"]
#: The values of the `wire.BLOCKED` header with which a delayed task is blocked rather than scheduled.
DEFERRAL_REASONS: tuple[DeferralReason, ...] = get_args(DeferralReason)
#: The pseudo-queue under which a broker reports delayed messages that it cannot attribute to a queue.
DELAYED = "celery_delayed"
#: The suffix of the queue through which one worker receives remote control commands.
MAILBOX_SUFFIX = ".celery.pidbox"
#: The suffix of the queue in which a client collects the replies to a remote control command.
REPLY_SUFFIX = f".reply{MAILBOX_SUFFIX}"
_MAX_COLLECTED_BYTES = 64 * 2**20


class DeferredMessageCount(msgspec.Struct, frozen=True):
    """The number of a queue's tasks that workers have postponed for a rate limit, a circuit breaker or a deploy.

    Attributes:
        first_sent_at: When the oldest was first sent or its countdown ended, in epoch seconds, if that is known.
    """

    reason: DeferralReason
    count: int
    first_sent_at: float | None


class QueueState(msgspec.Struct, frozen=True, kw_only=True):
    """The current state of a queue. A value that the broker cannot report is None.

    Attributes:
        ready: Messages that are waiting for a worker.
        delayed: Messages that are waiting for their ETA.
        due: Delayed messages whose ETA has passed. The next fetch makes them ready.
        deferred: Those of the other delayed messages that have a `DeferralReason`. Only a listing of all
            queues includes them.
        unacked: Messages that workers are holding.
        abandoned: Those of the unacked messages whose lease has expired, if only a worker of this queue requeues them.
        oldest_age_s: The age of the oldest ready message, if there is one.
        consumers: The number of consumers.
        max_length: The length limit, if the broker stores one.
        is_estimated: Some counts come from a sample, because the queue is long. Zero ready or delayed messages is
            never an estimate.
    """

    name: str
    ready: int
    delayed: int | None = None
    due: int = 0
    deferred: tuple[DeferredMessageCount, ...] = ()
    unacked: int | None = None
    abandoned: int = 0
    oldest_age_s: float | None = None
    consumers: int | None = None
    max_length: int | None = None
    is_estimated: bool = False


class ConsumerState(msgspec.Struct, frozen=True, kw_only=True):
    """A process that consumes from the broker.

    Attributes:
        name: The worker name, such as "web-1@host", or "host:pid" for other consumers.
        unacked: The number of messages it is holding, or None if unknown.
        running: The number of those messages that it has started.
        processed: The number of tasks that it has accepted since it started, if known.
        is_expired: Whether its lease has run out, because it has died, is frozen or cannot reach the broker.
    """

    id: str
    name: str
    host: str
    pid: int
    queues: tuple[str, ...]
    unacked: int | None
    running: int
    processed: int | None = None
    is_expired: bool = False


class MessageLocation(msgspec.Struct, frozen=True, kw_only=True):
    """The location of a task's message.

    Attributes:
        state: "fetched" means that a worker has reserved the message and has not started it.
        ahead: For a ready message, the number of messages that will be delivered first, unless it is too costly
            to count.
        due_at: For a delayed message, its ETA in epoch seconds.
        sent_at: The publication time in epoch seconds, if the publisher recorded it.
        deliveries: The number of earlier deliveries that ended in a worker crash.
        message: Its headers and properties, which are empty if it is malformed.
    """

    queue: str
    task: str | None
    state: Literal["ready", "delayed", "fetched", "running"]
    ahead: int | None
    due_at: float | None
    sent_at: float | None
    consumer: ConsumerState | None
    deliveries: int
    message: TaskMessage


class MessageMatch(msgspec.Struct, frozen=True, kw_only=True):
    """A task message that matches a text search, with its group id, its serialized body and its envelope."""

    task_id: str
    group: str | None
    body: bytes
    envelope: bytes = b""

    def to_message(self) -> TaskMessage:
        """Return the whole message."""
        fields = decode_envelope(self.envelope)
        content = self.body, fields.get("content-type"), fields.get("content-encoding")
        return TaskMessage(*content, fields["headers"], fields["properties"])


class BrokerAdmin(Protocol):
    """Read-only access to a broker, for one thread at a time.

    An admin connects on first use. If the broker is unavailable, a call raises `BrokerError` and the next call
    reconnects. Searches read bounded pages, and raise `SearchStopped` at the limit that `limit_searches` sets.
    """

    @property
    def is_searchable(self) -> bool:
        """Whether the methods other than `queues` work. If not, they raise `UnsupportedOperation`."""

    def queues(self, only: Collection[str] | None = None) -> list[QueueState]:
        """Return the state of all known queues, or of those in `only`.

        A queue that does not exist is either omitted or reported as empty.
        """

    def consumers(self) -> list[ConsumerState]:
        """Return the consumers that hold a lease, including dead ones that have not been removed yet."""

    def workers_without_lease(self) -> list[str]:
        """Return the names of workers that have a remote control queue but no lease, such as stock Celery workers.

        A killed worker leaves its mailbox behind, so only a reply proves that one of these is alive.
        """

    def find(self, task_id: str, queue: str | None = None) -> MessageLocation | None:
        """Return the location of a task's message in `queue` or in any queue, or None if there is none."""

    def iter_messages(self, text: str = "") -> Iterator[MessageMatch]:
        """Yield the tasks whose messages contain `text`, including held ones. A task can be yielded twice."""

    def search_messages(self, text: str, at_most: int = 100) -> list[MessageMatch]:
        """Return the first tasks that `iter_messages` yields."""

    def close(self) -> None:
        """Close the connection."""


def is_control_or_event_queue(queue: str) -> bool:
    """Return whether a queue carries Celery's remote control messages or events instead of tasks."""
    return queue.endswith(".pidbox") or queue.startswith("celeryev.")


def name_consumer_after_its_worker(consumer: ConsumerState) -> ConsumerState:
    """Return a copy of the consumer that has its Celery worker's name and lists only task queues.

    The worker's name is taken from the remote control queue that the consumer reads.
    """
    mailboxes = [queue for queue in consumer.queues if queue.endswith(MAILBOX_SUFFIX)]
    names = [queue.removesuffix(MAILBOX_SUFFIX) for queue in mailboxes if not queue.endswith(REPLY_SUFFIX)]
    return msgspec.structs.replace(
        consumer,
        name=names[0] if names else consumer.name,
        queues=tuple(queue for queue in consumer.queues if not is_control_or_event_queue(queue)),
    )


def to_message_match(
    headers: Mapping[str, object], body: str | bytes | None, envelope: bytes = b""
) -> MessageMatch | None:
    """Build the search result for a message, or return None if the message is not a task."""
    task_id, group = headers.get("id"), headers.get("group")
    if not isinstance(task_id, str):
        return None
    encoded = body.encode("utf-8", "surrogatepass") if isinstance(body, str) else body or b""
    return MessageMatch(
        task_id=task_id, group=group if isinstance(group, str) else None, body=encoded, envelope=envelope
    )


def collect_matches(matches: Iterable[MessageMatch], at_most: int) -> list[MessageMatch]:
    """Return the first distinct matches, or raise `SearchStopped` if they would take too much memory."""
    found: dict[MessageMatch, None] = {}
    size_bytes = 0
    for match in matches:
        if size_bytes > _MAX_COLLECTED_BYTES:
            raise search_stopped_error(len(found))
        found[match] = None
        size_bytes += len(match.body) + len(match.envelope)
        if len(found) >= at_most:
            break
    return list(found)
