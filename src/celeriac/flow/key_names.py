"""The names that flow control uses in the coordination store. They are a stored format."""

import hashlib
import re
from datetime import timedelta
from typing import Literal, NamedTuple

from celeriac.coordination.permits import RESEND_AFTER
from celeriac.pending.states import BlockedReason

Kind = Literal[
    "task",  # the concurrency of one task or key
    "limit",  # the concurrency of a table under [limits], or of one key under it
    "task_rate",  # the line in front of the named rates of one task or key
    "limit_rate",  # the same for a table under [limits]
    "equal",  # duplicate calls of a unique task, which run one at a time
    "held",  # marks a call that is stored in a unique task's claim
    "merging",  # duplicate calls that are waiting for the end of an equal one
    "paused",
    "breaker",  # calls that an open circuit breaker has refused
    "batch",  # calls that are waiting for their batch
    "after",  # tasks that depend on another task
    "event",
    "until",  # the timer for a task that waits with a timeout or an expiry
    "sent",  # messages that left one of the other queues out of turn, until they are published
    "letters",  # the list of dead letters for which ordered keys are waiting
]
_NUL_OR_SURROGATE = re.compile(r"[\0\ud800-\udfff]")
#: The kinds whose permits are released as soon as the task starts.
RATE_KINDS = frozenset({"task_rate", "limit_rate"})
#: The kinds that belong to a table under [limits].
SHARED_KINDS: tuple[Kind, ...] = ("limit", "limit_rate")
#: The kinds whose tasks acquire a permit before they run. The others only hold tasks back.
PERMIT_KINDS = frozenset({"task", "limit", "equal"}) | RATE_KINDS
REASONS: dict[str, BlockedReason] = {
    "task": "concurrency",
    "limit": "concurrency",
    "task_rate": "rate",
    "limit_rate": "rate",
    "equal": "duplicate",
    "held": "duplicate",
    "merging": "duplicate",
    "paused": "pause",
    "breaker": "breaker",
    "batch": "batch",
    "after": "dependency",
    "event": "event",
}
_GROUP_SEPARATOR = "\x1f"
#: These queues are named like pauses that nobody has set. A worker that does not know their kind therefore releases
#: their calls, which would otherwise stay parked after a rollback.
_LIKE_PAUSES = {"breaker": "paused/breaker:", "merging": "paused/merging:"}


class PermitQueueSpec(NamedTuple):
    """The name, kind and capacity of a permit queue in which a task may have to wait.

    Attributes:
        name: Its name in the store.
        family: The limit's name in the plan, without the per-call key. Statistics are grouped by family.
        sweep_after: How soon after a task is parked the sweeper must look at the queue.
        is_ordered: Whether it counts unfinished calls instead of runs.
        is_fair: Whether the keys of its tasks take turns.
    """

    name: str
    kind: Kind
    capacity: int = 0
    family: str = ""
    sweep_after: timedelta = RESEND_AFTER
    is_ordered: bool = False
    is_fair: bool = False

    @property
    def keeps_order(self) -> bool:
        """Whether it promises to admit calls in the order of sending."""
        return self.capacity == 1 or self.is_ordered


class QueueName(NamedTuple):
    """The parts of a permit queue's name. A newer release may have further kinds."""

    kind: str
    subject: str


class ParkedTaskGroup(NamedTuple):
    """The kind, limit family and broker queue by which parked tasks are grouped for counting."""

    kind: str
    family: str
    queue: str


def fits_in_key(text: str, max_length: int) -> bool:
    """Return whether the text is short enough for a key, and contains no NUL or lone surrogate."""
    return len(text) <= max_length and not _NUL_OR_SURROGATE.search(text)


def digest_if_too_long(text: str, max_length: int = 150) -> str:
    """Return the text, or its 64-character digest if it is too long to be part of a key."""
    if fits_in_key(text, max_length):
        return text
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()


def is_digest(text: str) -> bool:
    """Return whether a text has the form that `digest_if_too_long` gives to a long one."""
    return re.fullmatch("[0-9a-f]{64}", text) is not None


class StoreKeyNames:
    """Builds and parses a plan's keys in the coordination store. They are prefixed, so plans can share a store."""

    def __init__(self, plan_name: str) -> None:
        self._plan_name = plan_name
        self.prefix = f"{digest_if_too_long(plan_name, 64)}/"

    def permit_queue_name(self, kind: Kind, subject: str) -> str:
        """Return the name of a permit queue."""
        if kind in _LIKE_PAUSES:
            return f"{self.prefix}{_LIKE_PAUSES[kind]}{subject}"
        return f"{self.prefix}{kind}/{digest_if_too_long(subject, 100)}"

    def parse_permit_queue_name(self, name: str) -> QueueName:
        """Return the kind and subject of a permit queue."""
        name = name.removeprefix(self.prefix)
        for kind, start in _LIKE_PAUSES.items():
            if name.startswith(start):
                return QueueName(kind, name.removeprefix(start))
        kind, _, subject = name.partition("/")
        return QueueName(kind, subject)

    def kind_of(self, queue: str) -> str:
        """Return the kind of a permit queue."""
        return self.parse_permit_queue_name(queue).kind

    def parked_group_label(self, group: ParkedTaskGroup) -> str:
        """Return the string under which a group of parked tasks is stored."""
        return self.prefix + _GROUP_SEPARATOR.join(group)

    def parse_group_label(self, label: str) -> ParkedTaskGroup:
        """Parse a stored group label into its kind, family and queue."""
        return ParkedTaskGroup(*label.removeprefix(self.prefix).split(_GROUP_SEPARATOR, 2))

    def document_key(self, name: str) -> str:
        """Return the key of a document that exists once for the plan."""
        return f"{self._plan_name[:100]}:{name}"
