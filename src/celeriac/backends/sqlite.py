"""The result backend in an SQLite file, such as `sqlite:///.celeriac/results.db`.

Any number of processes and threads can share the file. If it is locked, corrupt, read-only, full or of another kind, a
coded `ResultsError` is raised and the file is left unchanged.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

lazy from celery import Celery

from celeriac.backends.chords import HeaderTaskOutcome
from celeriac.backends.sql import SqlBackend
from celeriac.backends.sql_chords import SqlChordStore
from celeriac.backends.sql_tables import Execute
from celeriac.backends.sqlite_file import SQLiteResultsDatabase, write_result_unless_superseded
from celeriac.backends.waiting import ResultChangeSubscription
from celeriac.errors import ResultsError
from celeriac.internals.python import cached_property

__all__ = ["SQLiteBackend"]

_SCHEME = "sqlite:///"
MIN_POLL_INTERVAL_S = 0.0001
MAX_POLL_INTERVAL_S = 0.05
_READ_ANYWAY_S = 1.0
_SLOW_READ_S = 0.001


class SQLiteChordStore(SqlChordStore):
    """Chord storage in SQLite. Header tasks that succeed share one disk sync, which precedes their acknowledgements."""

    _database: SQLiteResultsDatabase

    def _begin_header_task_transaction(self, part: HeaderTaskOutcome) -> AbstractContextManager[Execute]:
        # Until its task is acknowledged, a part that a power failure undoes is counted again after the redelivery.
        return self._database.transaction(syncs_before_ack=not part.failed)

    def _store_header_task_result(self, part: HeaderTaskOutcome) -> bool:
        return part.result is not None and write_result_unless_superseded(
            self._database.connection(), part.result
        )


class SQLiteBackend(SqlBackend):
    """Stores results, groups and chords in an SQLite file."""

    stores_result_with_part = True

    def __init__(self, app: Celery, url: str | None = None, **kwargs: Any) -> None:
        path = path_from_url(url or "")
        if url and url == app.conf.broker_url:
            # Projects that come from Redis often use one URL for both, but a file cannot hold both.
            path = path.with_name(f"{path.stem}-results{path.suffix}")
        self.file = SQLiteResultsDatabase(path)
        super().__init__(app, url, self.file, str(path), **kwargs)

    @cached_property
    def chords(self) -> SqlChordStore:
        """The chord store."""
        return SQLiteChordStore(
            self.file, self.decode_result, keep_s=self.keep_idle_chords_s, keep_fired_s=self.keep_fired_s
        )

    @contextmanager
    def subscribe_to_results(self, task_ids: Iterable[str]) -> Iterator[ResultChangeSubscription]:
        """Poll the file for changes."""
        yield PollingSubscription(lambda: self.call_with_retries(self.file.data_version))


def path_from_url(url: str) -> Path:
    """Return the path in `sqlite:///relative.db` or `sqlite:////absolute.db`, without percent-decoding it.

    Raises:
        ResultsError: If the URL has another form (RESULT-009).
    """
    file = url.removeprefix(_SCHEME)
    if file == url or "?" in file or not file.strip("/"):
        raise ResultsError(
            "RESULT-009",
            f'"{url}" does not name a results file.',
            known=["sqlite:///folder/results.db", "sqlite:////absolute/results.db"],
            fix="write three slashes and a path, and no options",
        )
    return Path(file)


class PollingSubscription:
    """A subscription that triggers a read after each write to the file, and at least once a second.

    Args:
        change_count: Returns a number that changes whenever another connection writes.
    """

    def __init__(self, change_count: Callable[[], int]) -> None:
        self._change_count = change_count
        self._seen: int | None = None
        self._read_by = 0.0

    def has_changes(self) -> bool:
        changes, now = self._change_count(), time.monotonic()
        if changes == self._seen and now < self._read_by:
            return False
        self._seen, self._read_by = changes, now + _READ_ANYWAY_S
        return True

    def wait_for_change(self, waited_s: float, read_s: float, at_most_s: float) -> None:
        time.sleep(min(poll_interval_s(waited_s, read_s), at_most_s))


def poll_interval_s(waited_s: float, read_s: float) -> float:
    """Return the polling interval: a twentieth of the time waited so far, between 0.1 and 50 ms.

    After a slow read, it is at least twice the duration of that read, so that waiting for a large group leaves CPU
    time for the workers.
    """
    interval_s = min(max(waited_s / 20, MIN_POLL_INTERVAL_S), MAX_POLL_INTERVAL_S)
    return max(interval_s, read_s * 2) if read_s > _SLOW_READ_S else interval_s
