"""The latest runs of each schedule that an operator has sent, by a backfill or by "run now".

They have a document of their own, because writing a ledger entry would start a schedule that beat has not seen.
"""

from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from itertools import batched
from typing import NamedTuple

import msgspec

from celeriac.coordination import Coordination
from celeriac.coordination.documents import update_document
from celeriac.errors import CoordinationError
from celeriac.schedule.ledger import ScheduleLedger, backfill_key

#: How long backfills and other manual runs are remembered.
BACKFILL_TTL = timedelta(days=90)
_MAX_RUNS = 10
_KEYS_PER_READ = 1000


class ManualRun(NamedTuple):
    """A run that beat did not send. `slot` is its occurrence, if it has one. Times are epoch seconds."""

    task_id: str
    sent_at: float
    slot: float | None


class ManualRuns:
    """Reads and writes the manual runs of one project's schedules."""

    def __init__(self, store: Coordination, project: str) -> None:
        self._store = store
        self._project = project

    def read(self, names: Sequence[str]) -> list[list[ManualRun]]:
        """Return the runs of each schedule, oldest first."""
        keys = [self._key(name) for name in names]
        documents = []
        for chunk in batched(keys, _KEYS_PER_READ):
            documents += self._store.load_documents(chunk)
        return [_decode(document.value if document else None) for document in documents]

    def add(self, name: str, run: ManualRun) -> None:
        """Remember a run that has been sent. An outage is ignored, or the caller would send the run again."""

        def append(stored: bytes | None) -> bytes:
            return msgspec.json.encode([*_decode(stored), run][-_MAX_RUNS:])

        with suppress(CoordinationError):
            update_document(self._store, self._key(name), append, BACKFILL_TTL)

    def _key(self, name: str) -> str:
        # The id of an occurrence is a short form of any name.
        short_name = ScheduleLedger(self._store, self._project).task_id(name, 0.0)
        return backfill_key(self._project, f"latest-{short_name}")


def _decode(stored: bytes | None) -> list[ManualRun]:
    return msgspec.json.decode(stored, type=list[ManualRun]) if stored else []
