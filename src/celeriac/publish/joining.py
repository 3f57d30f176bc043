"""Makes a send inside an open Django transaction a part of that transaction, as if it were in an `outbox()` block."""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from typing import Any

from celery.result import ResultSet
lazy from celery import Celery

from celeriac.errors import SendingError
from celeriac.internals.django import (
    aliases_in_transaction,
    call_after_commits,
    is_in_test_transaction,
    uncommitted_task_ids,
)
from celeriac.lazy_names import loaded_names
from celeriac.publish.continuations import is_continuation
from celeriac.publish.fallback import CURRENT_OUTBOX_BLOCK, OutboxMessageStore, is_in_outbox_block
from celeriac.runtime import find_runtime
lazy from celeriac.publish.outbox.django_transactions import OPEN_TRANSACTIONS
lazy from celeriac.system.threads import run_in_thread

__dir__ = loaded_names(globals())

#: The option of a call that says whether it waits for the open transactions.
ON_COMMIT = "on_commit"
_IS_SENDING_AT_ONCE: ContextVar[bool] = ContextVar("celeriac-at-once", default=False)


def is_in_django_transaction() -> bool:
    """Return whether this thread has an atomic block open, other than that of a `TestCase`."""
    return "django.db" in sys.modules and bool(aliases_in_transaction())


def joins_transaction(app: Celery, on_commit: object = None) -> bool:
    """Return whether a new call that is sent now would wait for Django's transactions."""
    runtime = find_runtime(app)
    if runtime is None or not is_in_django_transaction():
        return False
    if on_commit is None:
        on_commit = runtime.sends_on_commit and not _IS_SENDING_AT_ONCE.get()
    if not on_commit:
        return False
    if not is_in_test_transaction():
        return True
    # Django never commits in a `TestCase`. Only the outbox of Celeriac's test runner sees a block end.
    has_test_outbox = runtime.simulated_worker is not None and runtime.plan.outbox_url is not None
    return has_test_outbox and len(aliases_in_transaction()) == 1


def defer_until_commit(app: Celery, action: Callable[[], object]) -> bool:
    """Run an action from a commit hook of the transaction that `delay()` would follow, and never after a rollback.

    Returns:
        False if there is no such transaction, or if its driver has no hook. The caller must then act at once.
    """
    if not joins_transaction(app):
        return False
    call_after_commits(aliases_in_transaction(), using_block(None)(action))
    return True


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
        with using_block(OPEN_TRANSACTIONS):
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


class CommittedResult:
    """An `AsyncResult` mixin that refuses to wait for a call of the caller's own open transaction."""

    def get(self, *args: object, **options: object) -> Any:
        """Wait for the task, and return its value or raise its exception."""
        _require_commit(self)
        base: Any = super()
        return base.get(*args, **options)

    wait = get


class CommittedGroupResult:
    """The same for a `GroupResult`, which asks the backend for all its members at once."""

    def iter_native(self, *args: object, **options: object) -> Any:
        """Yield the members' results as they arrive."""
        _require_commit(self)
        base: Any = super()
        return base.iter_native(*args, **options)


def _require_commit(result: Any) -> None:
    if not is_in_django_transaction():
        return
    uncommitted = uncommitted_task_ids()
    awaited = [result]
    while uncommitted and awaited:
        each = awaited.pop()
        if getattr(each, "id", None) in uncommitted:
            raise SendingError(
                "SEND-942",
                "this call is sent only when the open transaction commits, so waiting for it here would never end.",
                at=f"the result of {each.id}",
                fix="wait after the atomic block, or send the call at once with apply_async(on_commit=False)",
            )
        if isinstance(each, ResultSet):
            awaited += each.results or ()
        if getattr(each, "parent", None) is not None:
            awaited.append(each.parent)
