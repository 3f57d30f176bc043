"""Deletes the arguments of replayed dead letters, once their tasks have ended."""

from celery import states
from celery.backends.base import DisabledBackend
lazy from celery import Celery

from celeriac.deadletters.call import without_call
from celeriac.payloads.results import reading_summaries
from celeriac.system.deadlines import deadline
lazy from celeriac.records.letters import DeadLetterStore, Replay
lazy from celeriac.system.clock import Clock

_PAGE = 100
_READ_TIMEOUT_S = 2.0
#: A task that stores no result and has no history leaves no record of its end.
_MAX_KEPT_S = 7 * 86_400.0


class ReplayedCalls:
    """Examines the replayed letters that still have their calls, one page at a time."""

    def __init__(self, app: Celery, records: DeadLetterStore, clock: Clock) -> None:
        self._app = app
        self._records = records
        self._clock = clock
        self._last_seen: Replay | None = None

    def delete_ended(self) -> bool:
        """Examine the next page, and return whether there are more. Errors of either store propagate."""
        page = self._records.find_replays(_PAGE, self._last_seen)
        self._last_seen = page[-1] if len(page) == _PAGE else None
        if ended := [replay.letter_id for replay in page if self._has_ended(replay)]:
            self._records.delete_calls([without_call(each) for each in self._records.get_all(ended).values()])
        return self._last_seen is not None

    def _has_ended(self, replay: Replay) -> bool:
        if replay.has_ended or replay.replayed_at < self._clock.wall() - _MAX_KEPT_S:
            return True
        backend = self._app.backend
        if replay.task_id is None or isinstance(backend, DisabledBackend) or not backend.persistent:
            return False
        with deadline(_READ_TIMEOUT_S), reading_summaries():
            return backend.get_task_meta(replay.task_id, cache=False)["status"] in (
                states.SUCCESS,
                states.REVOKED,
            )
