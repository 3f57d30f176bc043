"""A send in a transaction that has a commit hook. It waits in memory, and the committing thread publishes it.

Just before the COMMIT, its messages are written to the outbox, as insurance against a crash. If the connection cannot
take them, the transaction commits without them. `Keeper` looks after whatever outlasts the hook.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import takewhile
from uuid import uuid4

from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

from celeriac.errors import SendingError
from celeriac.events import emit
from celeriac.internals.celery import resolve_app_proxy
from celeriac.message import TaskMessage, wire
from celeriac.message.codec import encode_record
from celeriac.message.dependencies import TELL_TASK
from celeriac.message.keys import noting_keys
from celeriac.publish.admission import admission_of
from celeriac.publish.errors import PartlySent
from celeriac.publish.fallback import COMMIT_ACTION, SCHEDULE_CHANGE
from celeriac.publish.joining import using_block
from celeriac.publish.outbox.destination import CallerConnection
from celeriac.publish.outbox.keeper import Keeper, get_keeper
from celeriac.publish.outbox.relay import get_relay
from celeriac.publish.outbox.rows import Execute, Row, insert_rows, quote_table, to_row
from celeriac.runtime import runtime_of

_SAVEPOINT = "celeriac_outbox"
#: How long a database is known not to have the outbox. Finding that out can take a new connection.
_LACKS_OUTBOX_S = 60.0


class PendingSend:
    """The encoded messages of one send, or one change. Its commit hook calls it.

    Attributes:
        row_ids: The rows that insure the messages, one for each, if they have been written.
        is_enqueued: Whether the transaction has inserted them into their queues instead.
        is_last: Whether no later send of its transaction has rows.
    """

    def __init__(self, app: Celery, messages: Sequence[TaskMessage]) -> None:
        self.app = resolve_app_proxy(app)
        # The caller and its signal receivers still have the originals.
        self.messages = [message.copy(properties=dict(message.properties)) for message in messages]
        self.row_ids: list[int] = []
        self.is_last = True
        self._called_at = time.time()
        self._key = wire.SEND_ONCE + uuid4().hex
        self.is_enqueued = False

    @property
    def queues(self) -> set[str]:
        """The queues to which it goes."""
        return {message.queue for message in self.messages}

    @property
    def is_change(self) -> bool:
        """Whether it is a cancellation or a change to a schedule."""
        return self.messages[0].content_type == SCHEDULE_CHANGE

    def __call__(self) -> None:
        """Send the messages, because their transaction has committed. What cannot be sent now is sent later."""
        if self.is_enqueued:
            get_relay(self.app).wake(self.queues, has_rows=False)
            return
        keeper = get_keeper(self.app)
        with using_block(None):
            try:
                self.messages = self.messages_as_of_now()
                is_sent = self._send_unless_overtaking(keeper)
            except BaseException as error:
                self._leave_out_sent(error, keeper)
                keeper.send_later(self, error)
                if isinstance(error, SoftTimeLimitExceeded) or not isinstance(error, Exception):
                    raise
            else:
                if not is_sent:
                    keeper.send_later(self, None)
        if (simulated := runtime_of(self.app).simulated_worker) is not None:
            simulated.on_release()

    def _send_unless_overtaking(self, keeper: Keeper) -> bool:
        if keeper.has_earlier_calls(self):
            return False
        with noting_keys(self._key) as keys:
            if self.is_change:
                with keeper.yielding_rows():
                    self.publish(lambda _: None)
            else:
                with self.app.producer_or_acquire() as publisher:
                    self.publish(partial(publisher.send_committed, is_insured=bool(self.row_ids)))
        keeper.settle(self, keys)
        return True

    def _leave_out_sent(self, error: BaseException, keeper: Keeper) -> None:
        if not isinstance(error, PartlySent):
            return
        sent = set(error.sent)
        rows = dict(zip(self.row_ids, self.messages, strict=False))
        keeper.delete_later([row_id for row_id, message in rows.items() if message.id in sent])
        self.row_ids = [row_id for row_id, message in rows.items() if message.id not in sent]
        self.messages = [message for message in self.messages if message.id not in sent]

    def publish(self, send: Callable[[list[TaskMessage]], None]) -> None:
        """Apply the change, report the event, or pass copies of the messages to `send`. This can be repeated."""
        first = self.messages[0]
        if self.is_change:
            apply_change = runtime_of(self.app).change_schedule
            assert apply_change is not None
            apply_change(self.app, first.body)
            return
        admission = admission_of(self.app) if first.name == TELL_TASK else None
        if admission is None or not admission.report_staged(encode_record(self.messages)):
            send([message.copy(properties=dict(message.properties)) for message in self.messages])

    def messages_as_of_now(self, *, has_keys: bool = True) -> list[TaskMessage]:
        """Return the messages with the times and places of a send that is made now.

        Args:
            has_keys: Whether to add the keys by which a broker recognizes a relay's copy.
        """
        messages = []
        for index, original in enumerate(self.messages):
            times = original.relative_times
            message = original.copy() if times is None else times.restart()
            if message.place or message.issued:
                admission = admission_of(self.app)
                assert admission is not None
                admission.renew(message)
            if has_keys and not self.is_change:
                message.once = message.once or f"{self._key}:{index}"
            messages.append(message)
        return messages

    def rows(self, owner: tuple[bytes, bytes], messages: Sequence[TaskMessage]) -> list[Row]:
        """Return the rows for its messages."""
        return [to_row(message, owner, self._called_at) for message in messages]

    def abandon(self) -> None:
        """Stop keeping relays from its rows, because the commit has failed. They exist if only its reply was lost."""
        if self.row_ids:
            get_keeper(self.app).forget(self)


def to_hook(app: Celery, messages: Sequence[TaskMessage]) -> Callable[[], object]:
    """Return what must run after the commit for the messages of one send."""
    first = messages[0]
    if first.content_type == COMMIT_ACTION:
        action: Callable[[], object] = first.body
        return action
    return PendingSend(app, messages)


def insure(
    app: Celery, hooks: Sequence[object], caller: CallerConnection, execute: Execute
) -> Exception | None:
    """Write an app's pending sends in a transaction that is about to commit. This never makes that transaction fail.

    Args:
        hooks: Everything that will run after the commit, in order.

    Returns:
        The database's error, if it has refused the rows.
    """
    relay = get_relay(app)
    lacks_outbox = ("celeriac-lacks-outbox", relay)
    if time.monotonic() < caller.cache.get(lacks_outbox, 0.0):
        return None
    try:
        execute(f"SAVEPOINT {_SAVEPOINT}", {})
    except Exception as error:  # The transaction cannot commit either.
        return error
    try:
        _write(app, hooks, caller, execute)
    except BaseException as error:
        if isinstance(error, SoftTimeLimitExceeded) or not isinstance(error, Exception):
            raise
        execute(f"ROLLBACK TO SAVEPOINT {_SAVEPOINT}", {})
        if isinstance(error, SendingError):
            caller.cache[lacks_outbox] = time.monotonic() + _LACKS_OUTBOX_S
        # A site need not have the table, unless its plan names it.
        if not (isinstance(error, SendingError) and runtime_of(app).plan.has_site_outbox):
            emit("tasks", "outbox.uninsured", error=str(error).partition("\n")[0])
        return error
    return None


def _write(app: Celery, hooks: Sequence[object], caller: CallerConnection, execute: Execute) -> None:
    relay = get_relay(app)
    table = quote_table(*relay.destination.find_table_for_connection(caller))
    sends = [hook for hook in hooks if isinstance(hook, PendingSend) and hook.app is app]
    # A task that is in its queue at the commit would overtake any earlier hook.
    leading = list(takewhile(set(sends).__contains__, hooks))
    enqueued = _enqueue_directly(app, sends[: len(leading)], caller, execute)
    insured = sends[len(enqueued) :]
    if insured:
        keeper = get_keeper(app)
        rows = [row for send in insured for row in send.rows(relay.owner, send.messages_as_of_now())]
        if caller.kind == "postgresql":
            execute(f"LOCK TABLE {table} IN ROW EXCLUSIVE MODE NOWAIT", {})
        ids = iter(insert_rows(execute, table, rows, keeper.lease_sql))
        for send in insured:
            send.row_ids = [next(ids) for _ in send.messages]
            send.is_last = send is insured[-1]
        keeper.hold(insured)
    for send in enqueued:
        send.is_enqueued = True


def _enqueue_directly(
    app: Celery, sends: Sequence[PendingSend], caller: CallerConnection, execute: Execute
) -> Sequence[PendingSend]:
    """Insert the first sends into the queues of a broker in the caller's database, and return those."""
    direct = get_relay(app).direct
    if direct is None:
        return ()
    eligible = list(takewhile(lambda send: all(map(direct.can_enqueue, send.messages)), sends))
    if not (eligible and direct.can_insert_directly(caller)):
        return ()
    execute(f"LOCK TABLE {direct.table} IN ROW EXCLUSIVE MODE NOWAIT", {})
    for send in eligible:
        for message in send.messages_as_of_now(has_keys=False):
            execute(*direct.build_insert(message))
    return eligible
