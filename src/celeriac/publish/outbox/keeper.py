"""What outlasts a commit hook: the rows of the sends that it has published, and the sends that it could not.

Relays leave a row alone while its sender is alive and has yet to reach the row's hook. On PostgreSQL the row is written
with a lease, which this process renews. On SQLite the process shares the lock that a relay needs for itself.
"""

import atexit
import math
import os
import sys
import threading
import time
import weakref
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING

from celery import Celery, signals
from kombu.exceptions import OperationalError

from celeriac.errors import CoordinationError, QueueFull, SendingError
from celeriac.events import emit
from celeriac.internals.python import cached_property
from celeriac.message.keys import IdempotencyKey, release_keys
from celeriac.plan.brokers import capabilities_of
from celeriac.publish.draining import (
    BrokerOutage,
    StoredMessageSender,
    make_stored_message_sender,
    sequence_of,
)
from celeriac.publish.outbox.leases import LEASE_S
from celeriac.publish.outbox.relay import get_relay
from celeriac.publish.outbox.rows import owner_of
from celeriac.publish.outbox.sequences import would_overtake
from celeriac.publish.outbox.store import Outbox
from celeriac.runtime import runtime_of, start_checks_of
from celeriac.system.forks import ProcessLocal
from celeriac.system.loops import BackgroundLoop
from celeriac.system.pool_process import SLOT

if TYPE_CHECKING:
    from celeriac.publish.outbox.committing import PendingSend

#: The rows of all commits in this time are deleted with one statement.
_BUSY_INTERVAL_S = 0.05
_RETRY_INTERVAL_S = 1.0
#: The database connection is closed after this long without a commit.
_IDLE_S = 60.0
#: After one of these, later calls for the same queue would fail too, or overtake.
_OUTAGES = (OperationalError, BrokerOutage, CoordinationError, QueueFull)


class Keeper:
    """Holds and deletes the rows of one app's pending sends in this process, and repeats the sends without a row."""

    def __init__(self, app: Celery) -> None:
        self._app = weakref.ref(app)
        self._plan = runtime_of(app).plan
        self._lock = threading.RLock()
        self._settling = threading.Lock()
        self._retrying = threading.Lock()
        #: A send that nothing refers to any more will never run, so its rows must not stay held.
        self._held: weakref.WeakSet[PendingSend] = weakref.WeakSet()
        self._file_lock: ExitStack | None = None
        self._yielding = 0
        self._renewed_at = -math.inf
        #: The rows to delete, and the keys that can be released afterwards.
        self._sent: list[tuple[Sequence[int], Sequence[IdempotencyKey]]] = []
        #: The rows to leave to the relays.
        self._unsent_ids: list[int] = []
        self._backlog: list[PendingSend] = []
        self._is_dormant = True
        self._loop = BackgroundLoop("commits", self._tend, _RETRY_INTERVAL_S, on_error=_report)

    @cached_property
    def _outbox(self) -> Outbox:
        return Outbox(self._plan)

    @cached_property
    def _stored_sender(self) -> StoredMessageSender:
        return make_stored_message_sender(self._app())

    @property
    def lease_sql(self) -> str:
        """The SQL for the column `trouble` of a row that this process holds."""
        return self._outbox.lease_sql

    def hold(self, sends: Sequence[PendingSend]) -> None:
        """Keep relays from the rows of sends whose transaction is about to commit."""
        with self._lock:
            if not self._held:
                self._renewed_at = time.monotonic()
            self._held.update(sends)
            self._update_file_lock()
            self._wake()

    def forget(self, send: PendingSend) -> None:
        """Stop holding a send's rows."""
        with self._lock:
            self._held.discard(send)
            self._update_file_lock()

    @contextmanager
    def yielding_rows(self) -> Iterator[None]:
        """Let the hold lapse during a cancellation, which searches the outbox and waits for rows that are held."""
        self._settle_now()
        with self._lock:
            self._yielding += 1
            self._update_file_lock()
        try:
            yield
        finally:
            with self._lock:
                self._yielding -= 1
                self._update_file_lock()

    def _update_file_lock(self) -> None:
        is_needed = bool(self._held) and not self._yielding
        if is_needed and self._file_lock is None:
            self._file_lock = self._outbox.share_file_lock()
        elif not is_needed and self._file_lock is not None:
            self._file_lock.close()
            self._file_lock = None

    def has_earlier_calls(self, send: PendingSend) -> bool:
        """Return whether a send must wait behind committed calls that have not been published."""
        with self._lock:
            if any(send.queues & earlier.queues for earlier in self._backlog):
                return True
        if self._may_use_outbox(send.app) and get_relay(send.app).is_in_outage:
            return True
        if not (send.row_ids and _has_ordered_call(send)):
            return False
        return would_overtake(self._outbox, send.app, dict(zip(send.row_ids, send.messages, strict=True)))

    def _may_use_outbox(self, app: Celery) -> bool:
        return self._plan.outbox_url is not None and runtime_of(app).simulated_worker is None

    def settle(self, send: PendingSend, keys: Sequence[IdempotencyKey]) -> None:
        """Delete the rows of a send that has been published, and then release its keys."""
        self.delete_later(send.row_ids, keys)
        if send.row_ids and self._must_delete_at_once(send):
            self._settle_now()
        self.forget(send)

    def _must_delete_at_once(self, send: PendingSend) -> bool:
        if _has_ordered_call(send):
            return True  # The next call of its key would wait for the row.
        # Another thread would compete for SQLite's lock, and a crash would make some brokers run the calls twice.
        return send.is_last and (self._outbox.is_file or not capabilities_of(self._plan.broker).stores_once)

    def delete_later(self, row_ids: Sequence[int], keys: Sequence[IdempotencyKey] = ()) -> None:
        """Delete rows in the background."""
        if row_ids or keys:
            with self._lock:
                self._sent.append((row_ids, keys))
                self._wake()

    def send_later(self, send: PendingSend, error: BaseException | None) -> None:
        """Leave a committed send to the relays. If it can have no row, repeat it from memory."""
        if error is not None:
            emit("tasks", "outbox.postponed", error=str(error))
        if send.row_ids:
            with self._lock:
                self._unsent_ids += send.row_ids
                self._wake()
            self.forget(send)
            self._settle_now()
        elif not self._add_to_outbox(send):
            with self._lock:
                self._backlog.append(send)
                self._wake()

    def _add_to_outbox(self, send: PendingSend) -> bool:
        if self._backlog or not self._may_use_outbox(send.app):
            return False
        try:
            is_added = self._outbox.add(send.rows(owner_of(self._plan), send.messages))
        except SendingError:
            return False
        if is_added:
            get_relay(send.app).wake()
        return is_added

    def _wake(self) -> None:
        if not self._is_dormant:
            return
        self._is_dormant = False
        # No thread can be started while the interpreter is shutting down. `finish` then does the work.
        with suppress(RuntimeError):
            self._loop.start()
        self._loop.wake()

    def _tend(self) -> float:
        with self._lock:
            self._update_file_lock()
            was_dormant = self._is_dormant
            self._is_dormant = not (self._held or self._sent or self._unsent_ids or self._backlog)
            if self._is_dormant and not was_dormant:
                return _IDLE_S
        if self._is_dormant:
            if "_outbox" in vars(self):
                self._outbox.close()
            return math.inf
        self._repeat_backlog()
        self._renew_leases()
        self._settle_rows()
        return _RETRY_INTERVAL_S if self._backlog else _BUSY_INTERVAL_S

    def _renew_leases(self) -> None:
        with self._lock:
            if self._yielding or time.monotonic() - self._renewed_at < LEASE_S / 4:
                return
            self._renewed_at = time.monotonic()
            ids = [row_id for send in self._held for row_id in send.row_ids]
        if ids:
            self._outbox.renew_held_rows(ids)

    def _settle_now(self) -> None:
        try:
            self._settle_rows()
        except SendingError as error:  # The thread tries again.
            _report(error)

    def _settle_rows(self) -> None:
        with self._settling:
            with self._lock:
                sent = self._sent.copy()
                unsent_ids = self._unsent_ids.copy()
            sent_ids = [row_id for row_ids, _ in sent for row_id in row_ids]
            unshared = (
                self._outbox.settle_held_rows(sent_ids, unsent_ids) if sent_ids or unsent_ids else set()
            )
            with self._lock:
                del self._sent[: len(sent)]
                del self._unsent_ids[: len(unsent_ids)]
        app = self._app()
        if app is None:
            return
        if unsent_ids:
            get_relay(app).wake()
        release_keys(app, [key for row_ids, keys in sent if unshared.issuperset(row_ids) for key in keys])

    def _repeat_backlog(self) -> None:
        with self._retrying:
            halted: set[str] = set()
            for send in self._backlog.copy():
                if send.queues & halted:
                    continue
                try:
                    self._repeat(send)
                except Exception as error:  # Each client library has its own errors.
                    emit("tasks", "outbox.postponed", error=str(error))
                    if isinstance(error, _OUTAGES):
                        halted |= send.queues
                    continue
                with self._lock:
                    self._backlog.remove(send)

    def _repeat(self, send: PendingSend) -> None:
        if (checks := start_checks_of(send.app)) is not None and not checks.has_passed:
            checks.require(send.app, "sender")
        send.publish(self._stored_sender)

    def finish(self) -> bool:
        """Try until the deadline of a send, because the process is exiting. Return whether no call is lost."""
        self._settle_now()
        gives_up_at = time.monotonic() + self._plan.sending.deadline.total_seconds()
        self._repeat_backlog()
        while self._backlog and time.monotonic() < gives_up_at:
            time.sleep(_RETRY_INTERVAL_S / 4)
            self._repeat_backlog()
        self._loop.stop()
        with self._retrying:
            lost = [message for send in self._backlog for message in send.messages]
        for message in lost:
            if message.is_task:
                emit("tasks", "outbox.lost", call=f"{message.name}[{message.id}]")
            elif not message.exchange:
                emit("tasks", "outbox.lost", call="cancellation or change to a schedule")
        return not lost


def _has_ordered_call(send: PendingSend) -> bool:
    sequences = (sequence_of(send.app, message) for message in send.messages if message.key is not None)
    return any(sequence is not None and sequence.is_ordered for sequence in sequences)


def _report(error: Exception) -> None:
    emit("tasks", "outbox.trouble", error=str(error))


_keepers: ProcessLocal[weakref.WeakKeyDictionary[Celery, Keeper]] = ProcessLocal(weakref.WeakKeyDictionary)
_keepers_lock = ProcessLocal(threading.Lock)


def get_keeper(app: Celery) -> Keeper:
    """Return the app's keeper in this process, creating it on first use."""
    keepers = _keepers.get()
    keeper = keepers.get(app)
    if keeper is None:
        with _keepers_lock.get():
            keeper = keepers[app] = keepers.get(app) or Keeper(app)
    return keeper


class _FailingExit:
    """Makes the exit status a failure when it is finalized. An exit handler could do so only by skipping the others."""

    def __init__(self) -> None:
        self._exit = os._exit

    def __del__(self) -> None:
        self._exit(1)


@atexit.register
def _finish_before_exit() -> None:
    finished = [keeper.finish() for keeper in list(_keepers.get().values())]
    if not all(finished):
        vars(sys)["celeriac_failing_exit"] = _FailingExit()


def _finish_in_pool_process(**_: object) -> None:
    """A pool process exits without running `atexit` handlers."""
    if SLOT.is_own_process:
        _finish_before_exit()


signals.worker_process_shutdown.connect(_finish_in_pool_process)
