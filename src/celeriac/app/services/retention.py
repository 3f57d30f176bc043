"""The janitor's chores in the main process of every worker, and in the recorder."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import override

from celery import Celery, bootsteps

from celeriac.backends.chords import ChordBackend
from celeriac.backends.sql import SqlBackend
from celeriac.connections import SQL_SCHEMES
from celeriac.flow import flow_of
from celeriac.payloads import payload_store_of
from celeriac.protocols import Worker
from celeriac.runtime import start_checks_of
from celeriac.streams.entries import are_streams_used
from celeriac.system.janitor import Chore, get_janitor
lazy from celeriac.app.services.payload_sweeper import PayloadSweeper

_SHORTEST_INTERVAL_S, _LONGEST_INTERVAL_S = 5.0, 60.0


def _result_chores(app: Celery) -> Iterator[Chore]:
    backend: object = app.backend
    if isinstance(backend, SqlBackend):
        # A row then stays for at most twice its lifetime.
        every_s = min(max(backend.expires or _LONGEST_INTERVAL_S, _SHORTEST_INTERVAL_S), _LONGEST_INTERVAL_S)
        yield Chore("results", backend.delete_expired, every_s, "results.not_deleted")
    elif isinstance(backend, ChordBackend):
        yield Chore("chords", backend.chords.start_expiries)


def _coordination_chores(app: Celery) -> Iterator[Chore]:
    flow = flow_of(app)
    if flow is None:
        return
    context = flow.context
    if context.plan.coordination.partition(":")[0].partition("+")[0] not in SQL_SCHEMES:
        yield Chore("coordination keys", lambda: context.store.delete_expired())  # noqa: PLW0108 - opens the store
        return

    def delete_expired() -> bool:
        return context.overrides.reader.get().may_have_expired_rows() and context.store.delete_expired()

    yield Chore("coordination rows", delete_expired)
    yield Chore("streams", lambda: are_streams_used(context) and context.store.streams.delete_expired())


def _payload_chores(app: Celery) -> Iterator[Chore]:
    if (store := payload_store_of(app)) is not None:
        yield Chore("payloads", PayloadSweeper(app, store).advance, store.settings.grace.total_seconds())


def _deployment_chores(app: Celery) -> list[Chore]:
    checks = start_checks_of(app)
    return [] if checks is None else checks.list_chores(app)


#: Each function returns the chores that an app needs, without connecting.
CHORE_SOURCES: tuple[Callable[[Celery], Iterable[Chore]], ...] = (
    _result_chores,
    _coordination_chores,
    _payload_chores,
    _deployment_chores,
)


def chores_of(app: Celery) -> list[Chore]:
    """Return the chores for an app's stores, apart from those of a store whose settings are unusable."""
    chores: list[Chore] = []
    for source in CHORE_SOURCES:
        # Whatever uses the store reports the error. The recorder must still record dead letters.
        with suppress(Exception):
            chores += source(app)
    return chores


class JanitorStep(bootsteps.StartStopStep):
    """Runs the app's chores for as long as the worker runs, whatever its executor."""

    _chores: Iterable[Chore] = ()

    @override
    def start(self, worker: Worker) -> None:
        """Add the chores."""
        self._chores = chores_of(worker.app)
        get_janitor().add(*self._chores)

    @override
    def stop(self, worker: Worker) -> None:
        """Remove the chores."""
        get_janitor().remove(*self._chores)

    terminate = stop
