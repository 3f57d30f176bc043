"""What every result backend of ours does alike: how results are kept, in which order, and for how long it tries."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from datetime import timedelta
from functools import cached_property
from typing import Any, NamedTuple

from billiard.exceptions import SoftTimeLimitExceeded
from celery import states
from celery.exceptions import BackendStoreError, TaskRevokedError
from kombu.utils.encoding import bytes_to_str, str_to_bytes

from celeriac import wire
from celeriac.backends.buffer import BUFFER, Outcome, write_together
from celeriac.backends.order import Attempt, Standing, run_of
from celeriac.compat.backends import Backend, compressed
from celeriac.errors import ResultsUnavailable
from celeriac.events import emit
from celeriac.stores.slots import SLOT

Payload = bytes | str

#: as a task's `result_compression`: its results are not compressed, whatever the app's others are
UNPACKED = "none"
#: how often a pool's process tries whether the store takes its results again, seconds
_RETRY_EVERY_S = 0.25
#: how long it still does so once its worker is told to stop, seconds
_RETRY_STOPPING_S = 5.0


class Kept(NamedTuple):
    """A result as it is stored. keep_s: seconds from now; None: for good."""

    payload: bytes
    keep_s: float | None


class ResultBackend(Backend):
    """Stores outcomes so that a worker's death cannot break their order; each store adds `write` and `standing`.

    A task may have `result_expires` (a timedelta or seconds; 0: for good) and `result_compression` (a name of
    kombu's, or "none"), which go before the app's settings.

    Raises, from every method that asks the store: ResultsError. Where trying again may help (ResultsUnavailable) it
    is tried again, as `result_backend_always_retry` and its companions say; by default 10 times over about 10 s, and
    for as long as it takes in a process of a pool.
    """

    #: names the store among those that this process writes to
    place: str

    def write(self, outcomes: list[Outcome]) -> None:
        """Put outcomes on record in one step, in their order, each where it may stand."""
        raise NotImplementedError

    def standing(self, task_id: str, run: Attempt) -> Standing:
        """Return whether a write of this run would stand."""
        raise NotImplementedError

    def be_patient(self) -> None:
        """Set our defaults where the app says nothing else; called once, by the constructor."""
        conf = self.app.conf
        if not conf.value_set_for("result_backend_always_retry"):
            self.always_retry = True
        if not conf.value_set_for("result_backend_max_retries"):
            self.max_retries = 10
        # Stock Celery's backends may have cut it down to whole seconds.
        self.expires = _seconds(conf.get("result_expires"))
        failure_expires = conf.get("result_failure_expires")
        self.failure_expires = self.expires if failure_expires is None else _seconds(failure_expires)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Return whether the same call may work in a moment."""
        return isinstance(exc, ResultsUnavailable)

    def attempt(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call what asks the store, and again while trying again may help.

        In a process of a pool an outcome is written for as long as it takes, or until the worker stops: a task that
        has run must not count as failed because nobody could write that down.
        """
        is_bounded = kwargs.get("max_retries") is not None
        if not SLOT.is_ours or is_bounded or not self._may_take_long(call):
            return super().attempt(call, *args, **kwargs)
        for policy in ("fallback_exc", "fallback_msg", "max_retries"):
            kwargs.pop(policy, None)
        ends_at = math.inf
        is_said = False
        while True:
            try:
                return call(*args, **kwargs)
            except SoftTimeLimitExceeded:
                continue  # sent while the task's function returned, which it did in time
            except Exception as error:
                if SLOT.is_stopping:
                    ends_at = min(ends_at, time.monotonic() + _RETRY_STOPPING_S)
                if not self.exception_safe_to_retry(error) or time.monotonic() >= ends_at:
                    raise
                if not is_said:
                    is_said = True
                    emit("backends", "results.waiting", error=str(error))
            time.sleep(_RETRY_EVERY_S)

    def store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: str | None = None,
        request: Any = None,
        **kwargs: Any,
    ) -> Any:
        """Put an outcome on record; one that is only buffered for now needs no second try."""
        if kwargs or not BUFFER.has_room:
            return super().store_result(task_id, result, state, traceback, request, **kwargs)
        value = self.encode_result(result, state)
        return self._store_result(task_id, value, state, traceback, request)

    def _may_take_long(self, func: Callable[..., Any]) -> bool:
        """Return whether this writes an outcome, and nothing bounds how often that is tried."""
        is_outcome = func in (self._store_result, self._write_together, self.standing)
        is_of_chord = getattr(func, "__self__", self) is getattr(self, "chords", None)
        return (is_outcome or is_of_chord) and not self._is_bounded

    @cached_property
    def _is_bounded(self) -> bool:
        """Whether the team says how often a result is tried; asked once, since Celery looks for it anew each time."""
        return not self.always_retry or bool(self.app.conf.value_set_for("result_backend_max_retries"))

    @cached_property
    def _tasks(self) -> Any:
        """The app's tasks by name; the app looks each time whether it is finalized."""
        return self.app.tasks

    # -- how a task ends

    def mark_as_done(
        self,
        task_id: str,
        result: Any,
        request: Any = None,
        store_result: bool = True,
        state: str = states.SUCCESS,
    ) -> None:
        """Add a success to its chord, then put it on record.

        The worker may die in between. Celery takes a SUCCESS on record for the end of a task and acks its message,
        so a part that came after it could be missing for ever. This way round the task is run once more, and its
        part counts once.
        """
        with SLOT:
            if request and request.chord:
                self.on_chord_part_return(request, state, result)
            if store_result and not (request and request.ignore_result):
                self._store_for_calls(task_id, result, state, None, request)
                self.store_result(task_id, result, state, request=request)

    def mark_as_failure(
        self,
        task_id: str,
        exc: BaseException,
        traceback: str | None = None,
        request: Any = None,
        store_result: bool = True,
        call_errbacks: bool = True,
        state: str = states.FAILURE,
    ) -> None:
        """Put a failure on record and hand it on to chord, chain and errbacks.

        Where the failure may not stand, neither may its consequences: a run that was overtaken leaves chain and
        errbacks to the run that did it, and after a success the chain has gone on long ago.
        """
        with SLOT:
            standing = self.attempt(self.standing, task_id, run_of(task_id, request))
            if standing is Standing.OPEN:
                if store_result:
                    self._store_for_calls(task_id, exc, state, traceback, request)
                super().mark_as_failure(task_id, exc, traceback, request, store_result, call_errbacks, state)
            elif standing is Standing.SUCCEEDED:
                # Another backend of ours, or an older release, may have stored the result before the part.
                if request and request.chord:
                    self.on_chord_part_return(request, state, exc)
            else:
                emit("backends", "results.late_write_refused", task_id=task_id, state=state)

    def mark_as_revoked(
        self,
        task_id: str,
        reason: str = "",
        request: Any = None,
        store_result: bool = True,
        state: str = states.REVOKED,
    ) -> None:
        """Put on record that a task will not run, and tell its chord and the rest of its chain, as of a failure.

        Celery tells the chord alone, so that one whose part is a chain waited for ever. Errbacks are not called.
        """
        self.mark_as_failure(
            task_id,
            TaskRevokedError(reason),
            request=request,
            store_result=store_result,
            call_errbacks=False,
            state=state,
        )

    def mark_as_retry(self, *args: Any, **kwargs: Any) -> Any:
        """Put on record that a task will be tried again."""
        with SLOT:
            return super().mark_as_retry(*args, **kwargs)

    # -- what is stored

    def _store_for_calls(
        self, task_id: str, result: Any, state: str, traceback: str | None, request: Any
    ) -> None:
        """Store the outcome of a batch as that of each of its calls; before its own, with which it is over."""
        calls = (getattr(request, "headers", None) or {}).get(wire.CALLS)
        if not calls:
            return
        value = self.encode_result(result, state)
        # Runs of the batch follow one another, also where a call had a run of its own before.
        run = run_of(task_id, request)._replace(line=f"batch {task_id}")
        outcomes = []
        for each in calls:
            payload, keep_s = self.kept(each, value, state, traceback, request)
            outcomes.append(Outcome(each, state, payload, run, keep_s))
        self.attempt(self._write_together, outcomes)

    def _write_together(self, outcomes: list[Outcome]) -> None:
        write_together(self, outcomes)

    def _store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: str | None = None,
        request: Any = None,
        **_: Any,
    ) -> Any:
        if not task_id:
            # Celery's own error. In the buffer, an outcome that no store takes would hold up all others.
            raise ValueError(
                f"task_id must not be empty, and is {task_id!r}. Outside of the task's own thread, pass it: "
                "update_state(task_id=…)"
            )
        if type(task_id) is not str:
            task_id = str(bytes_to_str(task_id))
        payload, keep_s = self.kept(task_id, result, state, traceback, request)
        # `update_state` takes anything for a state, and None by default. The payload has it as it was given.
        named = state if isinstance(state, str) else repr(state)
        BUFFER.put(self, Outcome(task_id, named, payload, run_of(task_id, request), keep_s))
        return result

    def kept(self, task_id: str, result: Any, state: str, traceback: str | None, request: Any) -> Kept:
        """Return a task's state and value as they are to be stored."""
        # celery-batches, whose requests are no Context, calls it `name`.
        name = getattr(request, "task", None) or getattr(request, "name", None)
        task = self._tasks.get(name) if isinstance(name, str) else name
        expires = getattr(task, "result_expires", None)
        if expires is None:
            keep_s = self.failure_expires if state == states.FAILURE else self.expires
        else:
            keep_s = _seconds(expires)
        compression = getattr(task, "result_compression", None) or self.compression
        payload = self.written(task_id, result, state, traceback, request)
        if compression and compression != UNPACKED:
            payload = compressed(payload, compression)
        return Kept(str_to_bytes(payload), keep_s or None)

    def instead_of(self, outcome: Outcome, refusal: Exception) -> Outcome:
        """Return what is stored in place of an outcome that the store can never take, so that nobody waits for it."""
        state, value = outcome.state, None
        if state in states.READY_STATES:
            reason = f"it ended with {state}, and its result cannot be stored: {refusal}"
            state, value = states.FAILURE, self.prepare_exception(BackendStoreError(reason))
        meta = self.meta_of(value, state, None, None)
        return outcome._replace(state=state, payload=self.octets({**meta, "task_id": outcome.task_id}))

    def octets(self, data: Any) -> bytes:
        """Return data encoded as the app says."""
        return str_to_bytes(self.encode(data))


def _seconds(span: timedelta | float | None) -> float | None:
    # A float in any case: PostgreSQL's driver takes no list of both.
    return span.total_seconds() if isinstance(span, timedelta) else None if span is None else float(span)
