"""Makes a form act once, however often it is submitted. The console, its API and the Django admin share this.

A form has the random id of its page, and fields for the objects and the state that the page has shown. The first
submission with all of those is claimed in the coordination store, and the others get its receipt.
"""

import hashlib
import json
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from typing import NamedTuple

import msgspec

from celeriac.coordination import ABSENT, Coordination
from celeriac.errors import (
    BrokerUnavailable,
    CeleriacError,
    ConsoleUnavailable,
    CoordinationUnavailable,
    RecordsUnavailable,
)
from celeriac.system.deadlines import start_call

#: How long a repetition waits for the first submission.
_WAIT_S = 8.0
_KEEP = timedelta(hours=12)
#: How many submissions this process remembers itself, so that forms also act once while the store is unavailable.
_MAX_REMEMBERED = 1000
_POLL_S = 0.05
#: After one of these errors, an action may or may not have taken effect.
OUTAGES = (BrokerUnavailable, ConsoleUnavailable, CoordinationUnavailable, RecordsUnavailable)
#: How long an action waits for the store. An operator needs the console most during an outage.
_STORE_TIMEOUT_S = 2.0
_REPEATED = "This form had already been submitted, so nothing was repeated."


class Receipt(NamedTuple):
    """What an action has done.

    Attributes:
        message: A sentence for the user.
        redirect: The page to show next.
        is_success: Whether everything that was asked for was done.
        data: Details for an API client, such as a new task's id. They must be JSON values.
        is_repeated: Whether an earlier submission did it. The state may have changed since.
    """

    message: str
    redirect: str = ""
    is_success: bool = True
    data: object = None
    is_repeated: bool = False

    @property
    def is_new_success(self) -> bool:
        """Whether the state is now as the message says."""
        return self.is_success and not self.is_repeated


class _Submission(msgspec.Struct, frozen=True):
    """The stored state of a submission. It has no message while it is running, or if its outcome is unknown."""

    message: str | None = None
    redirect: str = ""
    is_success: bool = True
    data_json: str = "null"
    #: Whether its action was refused without an effect, so that it may be tried again.
    is_refused: bool = False


class FormSubmissions:
    """Runs the action of each submitted form once, across all processes."""

    def __init__(self, open_store: Callable[[], Coordination]) -> None:
        self._open_store = open_store
        self._lock = threading.Lock()
        self._remembered: dict[str, Future[Receipt]] = {}

    def run_once(self, form: object, run: Callable[[], Receipt]) -> Receipt:
        """Return the receipt of an action, or of the equal submission that came first.

        Args:
            form: The page's id, the user, the action and all fields. Its `repr` identifies the submission.
            run: Performs the action.

        Raises:
            CeleriacError: The action's error, or CONSOLE-073 if the first submission's outcome is unknown.
        """
        key = f"console:form:{hashlib.sha256(ascii(form).encode()).hexdigest()}"
        own: Future[Receipt] = Future()
        with self._lock:
            first = self._remembered.setdefault(key, own)
            if len(self._remembered) > _MAX_REMEMBERED:
                del self._remembered[next(iter(self._remembered))]
        if first is not own:
            return _as_repeated(first.result())
        try:
            own.set_result(self._run_unless_claimed(key, run))
        except BaseException as error:
            if _is_refusal(error):
                with self._lock:
                    self._remembered.pop(key, None)
            own.set_exception(error)
        return own.result()

    def _run_unless_claimed(self, key: str, run: Callable[[], Receipt]) -> Receipt:
        deadline = time.monotonic() + _WAIT_S
        version, earlier = self._claim(key)
        while earlier is not None:
            if earlier.message is not None:
                data = json.loads(earlier.data_json)
                return _as_repeated(Receipt(earlier.message, earlier.redirect, earlier.is_success, data))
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
        message = result.message.encode(errors="replace").decode()
        self._record(
            key, version, _Submission(message, result.redirect, result.is_success, json.dumps(result.data))
        )
        return result

    def _claim(self, key: str) -> tuple[int, _Submission | None]:
        """Return the version of this process's claim, or the earlier submission. An outage gives neither."""

        def claim() -> tuple[int, _Submission | None]:
            store = self._open_store()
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
                lambda: self._open_store().compare_and_swap(key, version, value, _KEEP), own_thread=True
            )
            writing.result(_STORE_TIMEOUT_S)


def _is_refusal(error: BaseException) -> bool:
    """Return whether an action has failed without an effect. After an outage or a bug, nobody knows."""
    return isinstance(error, CeleriacError) and not isinstance(error, OUTAGES)


def _as_repeated(result: Receipt) -> Receipt:
    message = result.message.removesuffix(_REPEATED).rstrip()
    return result._replace(message=f"{message} {_REPEATED}".lstrip(), is_repeated=True)
