"""Makes a form act once, however often a browser submits it.

Each rendered page has a random id, which its forms send. The first submission with the same id, user, route and
fields is claimed in the coordination store, and the others get its result.
"""

import hashlib
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from http import HTTPStatus

import msgspec

from celeriac.console.context import ConsoleContext
from celeriac.console.deadline import REQUEST_TIMEOUT_S
from celeriac.console.errors import http_status_for_error
from celeriac.console.overtaking import run_and_explain
from celeriac.console.page import ActionResult, ActionRoute, PageRequest
from celeriac.coordination import ABSENT
from celeriac.errors import CeleriacError, ConsoleUnavailable
from celeriac.system.deadlines import start_call

_KEEP = timedelta(hours=12)
#: How many submissions this process remembers itself, so that forms also act once while the store is unavailable.
_MAX_REMEMBERED = 1000
_POLL_S = 0.05
#: How long an action waits for the store. An operator needs the console most during an outage.
_STORE_TIMEOUT_S = 2.0
#: These fields say what the page showed. They change when the Back button loads it again.
_SNAPSHOT_FIELDS = ("as_of", "slot", "letter", "releases")
_REPEATED = "This form had already been submitted, so nothing was repeated."


class _Submission(msgspec.Struct, frozen=True):
    """The stored state of a submission. It has no message while it is running, or if its outcome is unknown."""

    message: str | None = None
    redirect: str = ""
    #: Whether its action was refused without an effect, so that it may be tried again.
    is_refused: bool = False


class FormSubmissions:
    """Runs the action of each submitted form once, across all console processes."""

    def __init__(self, context: ConsoleContext) -> None:
        self._context = context
        self._lock = threading.Lock()
        self._remembered: dict[str, Future[ActionResult]] = {}

    def run_once(self, page_id: str, action: ActionRoute, request: PageRequest) -> ActionResult:
        """Return the result of an action, or of the equal submission that came first.

        Raises:
            CeleriacError: The action's error, or CONSOLE-073 if the first submission's outcome is unknown.
        """
        fields = {name: value for name, value in request.form.items() if name not in _SNAPSHOT_FIELDS}
        identity = (page_id, request.actor.name, action.path, dict(request.path), fields)
        key = f"console:form:{hashlib.sha256(repr(identity).encode()).hexdigest()}"
        own: Future[ActionResult] = Future()
        with self._lock:
            first = self._remembered.setdefault(key, own)
            if len(self._remembered) > _MAX_REMEMBERED:
                del self._remembered[next(iter(self._remembered))]
        if first is not own:
            return _as_repeated(first.result())
        try:
            own.set_result(
                self._run_unless_claimed(key, lambda: run_and_explain(action, self._context, request))
            )
        except BaseException as error:
            if _is_refusal(error):
                with self._lock:
                    self._remembered.pop(key, None)
            own.set_exception(error)
        return own.result()

    def _run_unless_claimed(self, key: str, run: Callable[[], ActionResult]) -> ActionResult:
        deadline = time.monotonic() + REQUEST_TIMEOUT_S
        version, earlier = self._claim(key)
        while earlier is not None:
            if earlier.message is not None:
                return _as_repeated(ActionResult(earlier.message, earlier.redirect))
            if time.monotonic() > deadline:
                raise ConsoleUnavailable(
                    "CONSOLE-073",
                    "This form has already been submitted, and that action has not finished. Nothing was repeated.",
                    fix="check the audit log, and reload the page if you need to act again",
                )
            time.sleep(_POLL_S)
            version, earlier = self._claim(key)
        try:
            result = run()
        except BaseException as error:
            if _is_refusal(error):
                self._record(key, version, _Submission(is_refused=True))
            raise
        self._record(
            key, version, _Submission(result.message.encode(errors="replace").decode(), result.redirect)
        )
        return result

    def _claim(self, key: str) -> tuple[int, _Submission | None]:
        """Return the version of this process's claim, or the earlier submission. An outage gives neither."""

        def claim() -> tuple[int, _Submission | None]:
            store = self._context.store
            stored = store.load_document(key)
            if stored is not None:
                earlier = msgspec.msgpack.decode(stored.value, type=_Submission)
                if not earlier.is_refused:
                    return ABSENT, earlier
            previous = ABSENT if stored is None else stored.version
            version = store.compare_and_swap(key, previous, msgspec.msgpack.encode(_Submission()), _KEEP)
            if version == ABSENT:
                return ABSENT, _Submission()
            return version, None

        try:
            return start_call(claim, own_thread=True).result(_STORE_TIMEOUT_S)
        except CeleriacError, TimeoutError:
            return ABSENT, None

    def _record(self, key: str, version: int, submission: _Submission) -> None:
        if version == ABSENT:
            return
        value = msgspec.msgpack.encode(submission)
        with suppress(CeleriacError, TimeoutError):
            writing = start_call(
                lambda: self._context.store.compare_and_swap(key, version, value, _KEEP), own_thread=True
            )
            writing.result(_STORE_TIMEOUT_S)


def _is_refusal(error: BaseException) -> bool:
    """Return whether an action has failed without an effect. After an outage or a bug, nobody knows."""
    return isinstance(error, CeleriacError) and http_status_for_error(error) != HTTPStatus.SERVICE_UNAVAILABLE


def _as_repeated(result: ActionResult) -> ActionResult:
    if result.message.endswith(_REPEATED):
        return result
    return result._replace(message=f"{result.message} {_REPEATED}")
