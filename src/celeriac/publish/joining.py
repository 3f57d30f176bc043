"""Makes a send inside an open Django transaction a part of that transaction, as if it were in an `outbox()` block."""

import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from celery import states
from celery.result import ResultSet
lazy from celery import Celery

from celeriac.errors import SendingError
from celeriac.internals.celery import resolve_app_proxy
from celeriac.internals.django import connections_in_transaction, is_in_test_transaction, uncommitted_calls
from celeriac.lazy_names import loaded_names
from celeriac.message import TaskMessage, wire
from celeriac.publish.continuations import is_continuation
from celeriac.publish.fallback import (
    COMMIT_ACTION,
    CURRENT_OUTBOX_BLOCK,
    OutboxMessageStore,
    has_commit_hook,
    is_in_outbox_block,
)
from celeriac.runtime import find_runtime
from celeriac.system.forks import ProcessLocal
lazy from celeriac.publish.outbox.django_transactions import OpenTransactions
lazy from celeriac.system.threads import run_in_thread

__dir__ = loaded_names(globals())

#: The option of a call that says whether it waits for the open transactions.
ON_COMMIT = "on_commit"
_IS_SENDING_AT_ONCE: ContextVar[bool] = ContextVar("celeriac-at-once", default=False)
#: For each app with a relay in this process, the function that lets it publish the rows of finished transactions.
RELAY_WAITS: WeakKeyDictionary[Celery, Callable[[], None]] = WeakKeyDictionary()
#: A view may show the state of a call that it has just sent. Reading it this often, for this long, is a wait.
_POLLING_READS = 5
_POLLING_S = 1.0


def is_in_django_transaction() -> bool:
    """Return whether the caller has an atomic block open, other than that of a `TestCase`."""
    return "django.db" in sys.modules and bool(connections_in_transaction())


def joins_transaction(app: Celery, on_commit: object = None) -> bool:
    """Return whether a new call that is sent now would wait for Django's transactions."""
    runtime = find_runtime(app)
    if runtime is None or not is_in_django_transaction():
        return False
    if on_commit is None:
        on_commit = runtime.plan.sending.on_commit and not _IS_SENDING_AT_ONCE.get()
    if not on_commit:
        return False
    if not is_in_test_transaction():
        return True
    # Django never commits in a `TestCase`. Only the outbox of Celeriac's test runner sees a block end.
    has_test_outbox = runtime.simulated_worker is not None and runtime.plan.outbox_url is not None
    return has_test_outbox and len(connections_in_transaction()) == 1


def defer_until_commit(app: Celery, action: Callable[[], object]) -> bool:
    """Run an action from a commit hook of the transaction that `delay()` would follow, and never after a rollback.

    Returns:
        False if there is no such transaction, or if its driver has no hook. The caller must then act at once.
    """
    with choosing_transaction(app, None, {}):
        block = CURRENT_OUTBOX_BLOCK.get()
        if block is None or not has_commit_hook():
            return False
        return block.store_messages(app, [TaskMessage(using_block(None)(action), COMMIT_ACTION)])


@contextmanager
def choosing_transaction(app: Celery, on_commit: object, call: Mapping[str, object]) -> Iterator[None]:
    """Send a call in the block as part of the open transactions, or at once.

    A continuation is never part of them, because a retry ends its task with an exception, which rolls them back.

    Args:
        on_commit: The call's option, or None if it has none.
        call: Its headers, or its options with its `id`.
    """
    if on_commit is not None and not isinstance(on_commit, bool):
        raise SendingError(
            "SEND-943",
            f"on_commit is a {type(on_commit).__name__}, but must be True or False.",
            at="apply_async(on_commit=…)",
            fix="pass on_commit=False to send the call at once, or omit it",
        ).ending_with("Nothing was sent.")
    if on_commit is False:
        with sending_at_once(), using_block(None):
            yield
    elif not is_in_outbox_block() and joins_transaction(app, on_commit) and not is_continuation(call):
        with using_block(OpenTransactions()):
            yield
    else:
        yield


@contextmanager
def sending_at_once() -> Iterator[None]:
    """Keep the calls that are sent in the block out of Django's transactions, unless they ask to be part of them."""
    token = _IS_SENDING_AT_ONCE.set(True)
    try:
        yield
    finally:
        _IS_SENDING_AT_ONCE.reset(token)


def without_joining(apply_async: Callable[..., object]) -> Callable[..., object]:
    """Make an `apply_async` send at once inside a transaction, because a rollback would not release its lock."""

    @wraps(apply_async)
    def apply_async_at_once(self: object, *args: object, **options: object) -> object:
        if options.get(ON_COMMIT) is True and is_in_django_transaction():
            raise SendingError(
                "SEND-943",
                "this task's base class takes a lock as it sends, and a rollback would leave that lock.",
                at="apply_async(on_commit=True)",
                fix="send it from transaction.on_commit, or replace the base class with `unique`",
            ).ending_with("Nothing was sent.")
        with sending_at_once():
            return apply_async(self, *args, **options)

    return apply_async_at_once


@contextmanager
def using_block(block: OutboxMessageStore | None) -> Iterator[None]:
    """Store the calls that are sent meanwhile in an outbox block, or with None in no block."""
    token = CURRENT_OUTBOX_BLOCK.set(block)
    try:
        yield
    finally:
        CURRENT_OUTBOX_BLOCK.reset(token)


async def run_in_callers_thread[T](send: Callable[[], T]) -> T:
    """Send from the thread that is waiting in `async_to_sync`, which has the caller's transactions, or from any."""
    asgiref = sys.modules.get("asgiref.sync") if "django.db" in sys.modules else None
    if asgiref is None or getattr(asgiref.AsyncToSync.executors, "current", None) is None:
        return await run_in_thread(send)
    has_started = False

    def start() -> T:
        nonlocal has_started
        has_started = True
        return send()

    try:
        sent: T = await asgiref.sync_to_async(start)()
    except RuntimeError:
        if has_started:
            raise
        return await run_in_thread(send)  # This coroutine has outlived the thread's wait.
    return sent


class _Transaction(Protocol):
    @property
    def is_active(self) -> bool: ...


_thread = ProcessLocal(threading.local)


def _ids_by_transaction() -> WeakKeyDictionary[_Transaction, dict[str, list[float]]]:
    """Return the task ids that this thread has sent in each of its SQLAlchemy transactions."""
    local = _thread.get()
    if not hasattr(local, "ids"):
        local.ids = WeakKeyDictionary()
    ids: WeakKeyDictionary[_Transaction, dict[str, list[float]]] = local.ids
    return ids


def note_uncommitted(messages: Sequence[TaskMessage], transaction: _Transaction) -> None:
    """Record that this thread must not wait for some calls while a SQLAlchemy transaction is active."""
    calls = _ids_by_transaction().setdefault(transaction, {})
    calls |= {message.id: [] for message in messages if message.is_task}


def _find_uncommitted_ids() -> dict[str, list[float]]:
    """Return the ids of the caller's uncommitted calls, each with the times at which its result has been read."""
    found = uncommitted_calls() if is_in_django_transaction() else {}
    for transaction, task_ids in _ids_by_transaction().items():
        if transaction.is_active:
            found |= task_ids
    return found


class CommittedResult:
    """An `AsyncResult` mixin that refuses to wait for a call of the caller's own open transaction."""

    app: Celery
    id: str

    def get(self, *args: object, **options: object) -> Any:
        """Wait for the task, and return its value or raise its exception."""
        _require_commit(self)
        self._wait_for_relay()
        base: Any = super()
        return base.get(*args, **options)

    wait = get

    def _get_task_meta(self) -> Any:
        uncommitted = _find_uncommitted_ids()
        task_id = _find_awaited_id(self, uncommitted) if uncommitted else None
        if task_id is None:
            self._wait_for_relay()
            base: Any = super()
            return base._get_task_meta()
        reads = uncommitted[task_id]
        reads.append(time.monotonic())
        if len(reads) >= _POLLING_READS and reads[-1] - reads[0] > _POLLING_S:
            raise _endless_wait_error(task_id)
        # The backend may still have the result of an earlier call with this id.
        return {"task_id": self.id, "status": states.PENDING, "result": None}

    def _wait_for_relay(self) -> None:
        """Let this process's relay delete the earlier result of a reused id, after a commit without a hook."""
        if (
            RELAY_WAITS
            and not wire.is_random_id(self.id)
            and (wait := RELAY_WAITS.get(resolve_app_proxy(self.app)))
        ):
            wait()


class CommittedGroupResult:
    """The same for a `GroupResult`, which asks the backend for all its members at once."""

    def iter_native(self, *args: object, **options: object) -> Any:
        """Yield the members' results as they arrive."""
        _require_commit(self)
        base: Any = super()
        return base.iter_native(*args, **options)


def _require_commit(result: object) -> None:
    if (task_id := _find_awaited_id(result, _find_uncommitted_ids())) is not None:
        raise _endless_wait_error(task_id)


def _find_awaited_id(result: Any, uncommitted: Collection[str]) -> str | None:
    """Return the id of an uncommitted call without which a result can never be ready."""
    awaited = [result]
    while uncommitted and awaited:
        each = awaited.pop()
        if getattr(each, "id", None) in uncommitted:
            return str(each.id)
        if isinstance(each, ResultSet):
            awaited += each.results or ()
        if getattr(each, "parent", None) is not None:
            awaited.append(each.parent)
    return None


def _endless_wait_error(task_id: str) -> SendingError:
    return SendingError(
        "SEND-942",
        "this call is sent only when the open transaction commits, so waiting for it here would never end.",
        at=f"the result of {task_id}",
        fix="wait after the commit, or send the call at once with apply_async(on_commit=False)",
    )
