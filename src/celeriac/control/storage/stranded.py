"""The work that a move of the broker would leave in the stores that change with it."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from celery import Celery

from celeriac.backends.chords import ChordBackend
from celeriac.deadletters import DeadLetterRecorder
from celeriac.deadletters.chord_retention import find_failed_chords, may_be_in_chord
from celeriac.plan import Plan
from celeriac.plan.brokers import default_results_url
from celeriac.records import DeadLetterStore, Letter, LetterFilter
from celeriac.transports.registry import open_admin
from celeriac.transports.settings import BrokerSettings

_WAITING = LetterFilter(states=("waiting",))
_PAGE_SIZE = 100
_COPY_TIMEOUT_S = 60.0


def count_stranded_chords(old: Plan, new: Plan, old_app: Celery) -> int:
    """Count the chords that are running, or that a replay could complete, if the result backend changes."""
    if old.results == new.results or old.results != default_results_url(old.broker):
        return 0
    backend: object = old_app.backend
    if not isinstance(backend, ChordBackend):
        return 0
    with closing(DeadLetterStore(old.state, old.folder)) as records:
        queued = (letter for letter in _iter_queued_parts(old, old_app) if records.get(letter.id) is None)
        failed = {
            group_id
            for letters in (_iter_parts(records), queued)
            for group_id in find_failed_chords(old_app, backend, letters)
        }
    return len(failed | backend.chords.list_open_chords().keys())


def count_stranded_letters(old: Plan, new: Plan) -> int:
    """Count the recorded dead letters that nobody has replayed or discarded, if the records database changes."""
    if old.state == new.state:
        return 0
    with closing(DeadLetterStore(old.state, old.folder)) as records:
        return records.count(_WAITING)


def _iter_queued_parts(plan: Plan, app: Celery) -> Iterator[Letter]:
    """Like `_iter_parts`, for the letters in the broker. They stay there, so that they are moved."""
    with closing(open_admin(BrokerSettings.from_plan(plan))) as admin:
        if not any(state.ready for state in admin.queues([plan.letters.queue])):
            return
    with (
        TemporaryDirectory(prefix="celeriac-") as folder,
        closing(DeadLetterStore("sqlite:///letters.db", Path(folder))) as copies,
    ):
        recorder = DeadLetterRecorder(app, copies, queue=plan.letters.queue)
        recorder.record_queued_letters(_COPY_TIMEOUT_S, only_copies=True)
        yield from _iter_parts(copies)


def _iter_parts(records: DeadLetterStore) -> Iterator[Letter]:
    """Yield the waiting letters that may belong to a chord's header."""
    page = records.find(_WAITING, _PAGE_SIZE)
    while page:
        yield from filter(may_be_in_chord, page)
        page = records.find(_WAITING, _PAGE_SIZE, after=page[-1])
