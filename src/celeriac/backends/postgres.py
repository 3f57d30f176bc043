"""Results in a PostgreSQL database: `postgresql://user:password@host/database`.

This backend has its own tables. It does not read the results of Celery's `db+postgresql://` backend.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Any, override

lazy from celery import Celery

from celeriac.backends.buffer import BUFFER, JointWrite, PendingResultWrite
from celeriac.backends.postgres_chords import PostgresChordStore
from celeriac.backends.postgres_notifier import get_notifier
from celeriac.backends.sql import SqlBackend
from celeriac.backends.sql_chords import SqlChordStore
from celeriac.backends.waiting import ResultChangeSubscription
from celeriac.internals.python import cached_property


class PostgresBackend(SqlBackend):
    """Stores results, groups and chords in PostgreSQL. Expiry uses the server's clock."""

    stores_result_with_part = True

    def __init__(self, app: Celery, url: str | None = None, **kwargs: Any) -> None:
        # Celery creates a backend for each thread. All of them share the connections.
        self._notifier = get_notifier(url or "")
        database = self._notifier.database
        super().__init__(app, url, database, database.at, **kwargs)

    @cached_property
    def chords(self) -> SqlChordStore:
        """The chord store."""
        return PostgresChordStore(
            self._notifier.database,
            self.decode_result,
            keep_s=self.keep_idle_chords_s,
            keep_fired_s=self.keep_fired_s,
        )

    def can_defer_writes_to(self, pool: object) -> bool:
        """Return whether results are being buffered for this pool's database, so that both share any outage."""
        return BUFFER.has_room and pool is self._notifier.database.pool

    def write_with_outcome(
        self, write: Callable[[Any, Sequence[PendingResultWrite]], bool], entry: object
    ) -> None:
        """Call `write` soon, and before the running task's message is acknowledged.

        It receives this backend and the buffered results, and returns whether `store_with_query` has stored them.
        Otherwise, they are stored after it. It is repeated for as long as it raises `ResultsUnavailable`.
        `entry` describes it in the journal of the buffer.
        """
        BUFFER.defer_write(JointWrite(self, write), entry)

    def store_with_query(
        self, outcomes: Sequence[PendingResultWrite], query: str, *parameters: str | bytes
    ) -> None:
        """Store the outcomes of distinct tasks, and run a query of the broker, with one commit."""
        self._report_refused(self._notifier.database.store_with_query(outcomes, query, *parameters))

    @override
    def as_uri(self, include_password: bool = False) -> str:
        """Return the URL for a worker's banner. Celery's own method cannot parse one with several hosts."""
        return str(self.url) if include_password else self._notifier.database.at

    def subscribe_to_results(
        self, task_ids: Iterable[str]
    ) -> AbstractContextManager[ResultChangeSubscription]:
        """Subscribe to notifications for these tasks."""
        return self._notifier.subscribe_to_tasks(task_ids)

    def notify_on_change(
        self, task_id: str, callback: Callable[[], None]
    ) -> AbstractContextManager[ResultChangeSubscription]:
        """Call `callback` from the listening thread whenever the task's result may have changed."""
        return self._notifier.subscribe_to_tasks([task_id], callback)
