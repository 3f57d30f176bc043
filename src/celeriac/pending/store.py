"""The `PendingStore` protocol and the records that it exchanges."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Literal, Protocol

import msgspec
lazy from celery import Celery

from celeriac.errors import BrokerError
from celeriac.message import TaskMessage
from celeriac.message.description import TaskDescription, describe
from celeriac.message.user_data import Keyed, Public
from celeriac.message.wire import MessageFilter, Preview
from celeriac.pending.states import BlockedReason, PendingState

#: Selects tasks by id, name and age. `TaskFilter()` selects all of them.
TaskFilter = MessageFilter


#: The state of the call that has the turn of an `ordered` key.
WaitCause = Literal["running", "queued", "scheduled", "late", "letter", "breaker", "rate"]


class PendingTask(msgspec.Struct, frozen=True, kw_only=True):
    """One unfinished task. Times are epoch seconds. None means unknown or not applicable.

    Attributes:
        id: The task id.
        task: The task name.
        queue: The queue that the task will run from.
        state: The task's state.
        store: The name of the store that holds the task.
        sent_at: When the task was sent.
        due_at: When a scheduled task becomes ready, a batch closes, a pause ends or a wait times out.
        ready_at: When a ready or blocked task became due, which excludes a countdown. Only a scan reports it.
        position: How many tasks are ahead of this one. 0 means that it is next.
        reason: Why the task is blocked.
        blocked_by: The name of the limit, breaker or event, the pause target as `celeriac resume` accepts it,
            or the id of the task that this one depends on.
        key: The key of the limit, batch or event, if it has one.
        limit_keys: Its keys in the shared limits that count by another argument than the task does.
        capacity: The limit's number of permits, or the size of a full batch.
        backlog: How many tasks are waiting for the same limit or batch, including this one.
        holders: The ids of the tasks that hold the permits, or the claim, that this task is waiting for.
        has_own_limit: Whether an operator has given its key another limit.
        is_ordered: Whether the limit is `ordered`, so that its holder keeps the permit through retries.
        letter: The id of the holder's dead letter, for which an ordered task is waiting.
        holder_state: The state of the earlier call for which an ordered task is waiting.
        worker: The name of the worker that holds a reserved or running task.
        worker_host, worker_pid: The process that holds it.
        crashes: How many earlier deliveries ended in a worker crash.
        error: Why a staged task was quarantined instead of being published.
        preview: The task's arguments, expiry time and tags. `described` has these and more.
        breaker_id: The digest that identifies the breaker that has deferred it.
        described: The description of its message. The arguments must be masked before they are shown.
    """

    id: Public[str]
    task: Public[str | None]
    queue: Public[str]
    state: Public[PendingState]
    store: Public[str]
    sent_at: float | None = None
    due_at: float | None = None
    ready_at: float | None = None
    position: int | None = None
    reason: Public[BlockedReason | None] = None
    blocked_by: Keyed[str | None] = None
    key: str = ""
    capacity: int | None = None
    backlog: int | None = None
    holders: Public[tuple[str, ...]] = ()
    has_own_limit: bool = False
    is_ordered: bool = False
    letter: Public[str | None] = None
    holder_state: Public[WaitCause | None] = None
    worker: Public[str | None] = None
    worker_host: Public[str | None] = None
    worker_pid: int | None = None
    crashes: int = 0
    error: str | None = None
    preview: Preview | None = None
    described: TaskDescription | None = None
    breaker_id: str | None = None
    limit_keys: dict[str, str] = {}

    @property
    def waiting_since(self) -> float | None:
        """When the task began to wait for a worker or a limit, or None if it is not due yet."""
        if self.state == "scheduled":
            return None
        return self.ready_at or self.sent_at

    @staticmethod
    def from_message(message: TaskMessage, state: PendingState, store: str, **details: Any) -> PendingTask:
        """Describe a message. `details` are the fields that only its store knows, or knows better."""
        own: dict[str, Any] = {
            "id": message.id,
            "task": message.name or None,
            "queue": message.queue,
            "key": message.key or "",
            "limit_keys": message.limit_keys,
        }
        if details.get("reason") == "breaker":
            details["breaker_id"] = message.breaker
        if details.get("reason") == "rate" and (limit := message.limit):
            own |= {"blocked_by": limit, "key": message.limit_keys.get(limit, own["key"])}
        return PendingTask(state=state, store=store, **own | details).described_by(message)

    def described_by(self, message: TaskMessage) -> PendingTask:
        """Return a copy that has the description of a message."""
        described = describe(message)
        preview = Preview(
            described.args, described.kwargs, described.expires, described.tags, described.claim
        )
        return msgspec.structs.replace(self, described=described, preview=preview)


class PendingCount(msgspec.Struct, frozen=True, kw_only=True):
    """The number of tasks that one store holds for a queue, state and reason.

    Attributes:
        queue: The queue that the tasks will run from.
        state: Their state. Running tasks are counted as "reserved".
        count: The number of tasks, or None if the store cannot count this state.
        reason: Why the tasks are blocked.
        oldest_age_s: How long the oldest task has waited, if known.
        due: How many runs would become ready if a worker were running: a countdown or a timeout has passed,
            a permit is free, a batch is due, or a lease has expired. Autoscaling adds this to the ready tasks.
        is_estimated: The count comes from a sample, because there are many tasks.
    """

    queue: str
    state: PendingState
    count: int | None
    reason: BlockedReason | None = None
    oldest_age_s: float | None = None
    due: int = 0
    is_estimated: bool = False


#: A message as a store holds it: serialized, and possibly compressed, encrypted and signed.
StoredMessage = TaskMessage
#: Records tasks as revoked and returns their ids. It skips messages that this process cannot decode.
type Revoke = Callable[[Sequence[StoredMessage]], Collection[str]]


class UnsupportedOperation(BrokerError):
    """A store cannot perform an operation at all, so trying again will not help."""


class PendingStore(Protocol):
    """A store that holds unfinished tasks, such as the broker, the spool or the outbox.

    Every method raises `UnsupportedOperation` if the store cannot perform it, and another `CeleriacError` if
    the store is unavailable. `count`, `find`, `scan` and `messages` never create or change anything.
    """

    @property
    def name(self) -> str:
        """The store's name in output and error messages, such as "spool" or "coordination store"."""

    @property
    def states(self) -> Collection[PendingState]:
        """The states that this store can hold. Their counts are unknown while it is unavailable."""

    def count(self) -> Sequence[PendingCount]:
        """Count the tasks by queue, state and reason. A combination that is not listed has no tasks."""

    def find(self, task_id: str) -> PendingTask | None:
        """Return a task with every detail that the store has, or None if the task is not here."""

    def scan(self, selection: TaskFilter, queue: str | None = None) -> Iterator[PendingTask]:
        """Yield the selected tasks that no worker holds. Costly details, such as `holders`, may be omitted."""

    def messages(self) -> Iterator[StoredMessage]:
        """Yield the message of every task that `scan` would yield."""

    def remove(self, selection: TaskFilter, queue: str | None, revoke: Revoke) -> Iterator[Sequence[str]]:
        """Remove the tasks that `scan` would yield, and yield their ids in batches.

        The store passes each batch to `revoke` and deletes only the tasks whose ids it returns. If `revoke`
        raises, the store keeps every task that was not recorded as revoked. A task whose id was yielded never
        runs.
        """

    def export(self, target: Celery) -> Iterator[Mapping[str, int]]:
        """Move all tasks to an app that uses another broker. For each batch, yield the number of tasks by queue.

        Tasks are copied first and deleted second, so an interrupted export can be repeated. A store that
        `target` also uses keeps its tasks and yields nothing.
        """

    def close(self) -> None:
        """Close the connections that this object opened."""
