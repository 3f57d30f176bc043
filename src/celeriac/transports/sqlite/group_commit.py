"""Group commit: concurrent sends from several threads share one transaction.

While one thread writes, the others queue their messages, and the next writer commits them all. A thread
that sends alone commits immediately. Each sender then syncs the log, and concurrent syncs share a disk flush.
"""

import sqlite3
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from celeriac.errors import BrokerError
from celeriac.system.forks import ProcessLocal, reset_after_fork, reset_if_forked
from celeriac.transports.sending import OutgoingMessage
from celeriac.transports.sqlite.store import BrokerFileConnection

#: Stores the messages of one send in a transaction, and returns their queues.
type Write = Callable[[sqlite3.Connection, Sequence[OutgoingMessage]], set[str]]
#: The maximum number of sends in one transaction, which blocks other processes.
_MAX_SENDS = 50


class _PendingSend:
    def __init__(self, outgoing: Sequence[OutgoingMessage], write: Write) -> None:
        self.outgoing, self.write = outgoing, write
        self.touched: set[str] = set()
        self.error: Exception | None = None
        self.is_finished = False


class GroupCommit:
    """Combines concurrent publishes from this process's threads into shared transactions on one broker file."""

    def __init__(self) -> None:
        self._waiting: deque[_PendingSend] = deque()
        self._writing = ProcessLocal(threading.Lock)
        reset_after_fork(self, GroupCommit._drop_inherited_sends)

    def _drop_inherited_sends(self) -> None:
        self._waiting = deque()

    def send(
        self, store: BrokerFileConnection, outgoing: Sequence[OutgoingMessage], write: Write
    ) -> set[str]:
        """Store all messages or none, and return their queues. Errors of `write` and `store` are propagated."""
        reset_if_forked()
        own_send = _PendingSend(outgoing, write)
        if threading.current_thread() is threading.main_thread():
            # A signal handler can raise here even after the commit, which would leave other threads' sends in doubt.
            _write_sends_in_one_transaction(store, [own_send])
            return own_send.touched
        self._waiting.append(own_send)
        try:
            while not own_send.is_finished:
                with self._writing.get():
                    if not own_send.is_finished:
                        self._write_pending_sends(store)
        except BaseException:
            with suppress(ValueError):
                self._waiting.remove(own_send)
            raise
        if own_send.error is not None:
            raise own_send.error
        return own_send.touched

    def _write_pending_sends(self, store: BrokerFileConnection) -> None:
        sends = [self._waiting.popleft() for _ in range(min(len(self._waiting), _MAX_SENDS))]
        try:
            _write_sends_in_one_transaction(store, sends)
        except BrokerError as error:
            for send in sends:
                send.error = send.error or error
        except BaseException:
            self._waiting.extendleft(reversed(sends))
            raise
        for send in sends:
            send.is_finished = True


def _write_sends_in_one_transaction(store: BrokerFileConnection, sends: Sequence[_PendingSend]) -> None:
    """Write sends in one transaction. If there are several, an error in one is stored on it and spares the others."""
    with store.write_transaction() as db:
        for send in sends:
            if len(sends) == 1:
                send.touched = send.write(db, send.outgoing)
                return
            db.execute("SAVEPOINT send")
            try:
                send.touched = send.write(db, send.outgoing)
            except sqlite3.Error:
                raise
            except Exception as error:
                db.execute("ROLLBACK TO send")
                send.error = error
            db.execute("RELEASE send")


_gatherings: dict[Path, GroupCommit] = {}


def get_group_commit_for_file(path: Path) -> GroupCommit:
    """Return this process's `GroupCommit` for a broker file, creating it if necessary."""
    return _gatherings.setdefault(path, GroupCommit())
