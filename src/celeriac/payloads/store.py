"""`PayloadStore`: saves, encrypts, loads and verifies large values.

Each value is an immutable object with one owner. A small *note* beside it names that owner. The note is written first
and deleted last, so the sweeper finds every value, even if its writer has crashed.
"""

import hashlib
import re
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from contextvars import Context
from datetime import timedelta
from functools import partial
from typing import Any, Literal, NamedTuple
from uuid import uuid4

import msgspec
from celery.exceptions import Reject
from msgspec.structs import replace

from celeriac.errors import PayloadError, PayloadsUnavailable, SecurityError
from celeriac.events import emit
from celeriac.internals.celery import current_task
from celeriac.lazy_names import loaded_names
from celeriac.origin import install_command
from celeriac.plan import Payloads, Plan
from celeriac.plan.app_urls import AppUrls
from celeriac.plan.stores import stores_of
from celeriac.redaction import redacted
from celeriac.security.encryption import parse_key_ring
from celeriac.system.backoff import Backoff
from celeriac.system.deadlines import start_call, time_left_s
from celeriac.system.forks import ProcessLocal
from celeriac.system.pool_process import SLOT
lazy from celeriac.coordination import open_coordination
lazy from celeriac.coordination.documents import overwrite_document
lazy from celeriac.payloads.objects import Directory, ObjectStore

__dir__ = loaded_names(globals())

#: The suffix of a note's name.
NOTE = ".note"
_REFERENCE = re.compile(r"([0-9a-f]{48}):([0-9a-f]{64}):([0-9a-f]{0,32})")
_CREDENTIALS = re.compile(r"(?<=://)[^/]*@")
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.1, 2.0
_ATTRIBUTE = "celeriac_payloads"
#: After a plan's name, the coordination document with a worker's recent error. Other processes may have more access.
OUTAGE_KEY, _OUTAGE_TTL_S = "/payloads-outage", 30.0

#: "held": its owner may need it. "dead": its task has become a dead letter. "ended": its task no longer needs it.
State = Literal["held", "dead", "ended"]


class Note(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a value belongs to.

    Attributes:
        owner: The task's id, or the group's for a part of a chord.
        place: The queue of a call if it has exactly one, or the journal of a step.
        deployment: See `PayloadStore.deployment`. Only a process with the same one can see that the owner is gone.
        is_missed: Whether the sweeper has looked for the owner and not found it.
    """

    kind: Literal["call", "result", "part", "step"]
    owner: str
    place: str = ""
    state: State = "held"
    deployment: str = ""
    is_missed: bool = False


class Reference(NamedTuple):
    """An object's name, its SHA-256, and the name of its key if it is encrypted. It never contains a location."""

    name: str
    digest: str
    key: str

    def __str__(self) -> str:
        return ":".join(self)

    @classmethod
    def parse(cls, text: object) -> Reference:
        """Parse the text of a reference, or raise `PayloadError`."""
        if not (isinstance(text, str) and (match := _REFERENCE.fullmatch(text))):
            raise PayloadError(
                "PAYLOAD-003",
                f"{text!r:.80} is not a reference to a stored value",
                fix="send the task again with its real arguments",
            )
        return cls(*match.groups())


def is_sole_owner(task_id: str, name: str) -> bool:
    """Return whether a value was stored for this task in one queue, so that the task's end is also the value's."""
    return name.startswith(_short_digest(task_id))


def _short_digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:16]


class PayloadStore:
    """The large values of one plan. It connects on first use, and is thread-safe and fork-safe."""

    def __init__(self, app: Any, plan: Plan, settings: Payloads) -> None:
        self._app, self._plan, self.settings = app, plan, settings
        self._deadline_s = plan.sending.deadline.total_seconds()
        self._objects = ProcessLocal(partial(open_objects, replace(plan, folder=plan.folder.absolute())))
        self._next_report_at = 0.0

    def deployment(self, note: Note) -> str:
        """Return the plan's name and environment, and after "@" a digest of the store that has the note's owner.

        During `celeriac move`, processes with different brokers, and maybe result backends, share the payload store.
        """
        urls = AppUrls.from_settings(self._app.conf)
        url = {"call": urls.broker, "step": self._plan.coordination}.get(note.kind, urls.results)
        return f"{self._plan.name}/{self._plan.environment or ''}@{_short_digest(_CREDENTIALS.sub('', url))}"

    @property
    def objects(self) -> ObjectStore:
        """The directory or the bucket."""
        return self._objects.get()

    def save(self, data: bytes, note: Note, *, encrypts: bool, waits: bool) -> Reference:
        """Store a value durably. See `_call` for `waits` and the errors."""
        is_shared = note.kind == "call" and not note.place
        name, key = _short_digest("" if is_shared else note.owner) + uuid4().hex, ""
        if encrypts:
            ring = parse_key_ring(self._plan.security.keys)
            data, key = ring.encrypt(data, name.encode()), ring.newest

        def write() -> None:
            self.write_note(name, note)
            self.objects.put(name, data)

        self._call(write, waits=waits)
        return Reference(name, hashlib.sha256(data).hexdigest(), key)

    def load(self, reference: Reference, *, waits: bool, note: Note | None = None) -> bytes:
        """Return a verified value. `note` replaces its note, which postpones its deletion.

        Raises:
            PayloadError: If it is missing, has been changed or cannot be decrypted. See also `_call`.
        """
        name = reference.name
        found = self._call(lambda: self.objects.get(name), waits=waits)
        if found is None:
            raise PayloadError(
                "PAYLOAD-002",
                f"the stored value {name} is not in {self.settings.store}",
                at="[payloads].store",
                fix="give every process the same store, and let nothing else delete from it; then replay the task",
            )
        if note is not None:
            self._call(lambda: self.write_note(name, note), waits=waits)
        if hashlib.sha256(found.data).hexdigest() != reference.digest:
            raise PayloadError(
                "PAYLOAD-004",
                f"the stored value {name} has been changed or truncated",
                at="[payloads].store",
                fix="restore the object from a backup and replay the task, or send the task again",
            )
        if not reference.key:
            return found.data
        try:
            return parse_key_ring(self._plan.security.keys).decrypt(reference.key, found.data, name.encode())
        except SecurityError as error:
            raise PayloadError(
                "PAYLOAD-005",
                f"the stored value {name} cannot be decrypted: {error.message}",
                at="[security].keys",
                fix=error.fix,
            ) from error

    def write_note(self, name: str, note: Note) -> None:
        """Write the note of a value, in one attempt. Raise `OSError` if the store is unavailable."""
        signed = note if note.deployment else replace(note, deployment=self.deployment(note))
        self.objects.put(name + NOTE, msgspec.json.encode(signed))

    def _call[T](self, request: Callable[[], T], *, waits: bool) -> T:
        """Repeat a request until the sending deadline. If it `waits`, repeat it until the worker stops instead.

        Raises:
            PayloadsUnavailable: At the deadline.
            Reject: If the worker is stopping. That requeues the running task.
        """
        backoff, is_waiting = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S), False
        gives_up_at = time.monotonic() + time_left_s(self._deadline_s)
        with ExitStack() as stack:
            while True:
                try:
                    return request()
                except OSError as error:
                    delay_s = backoff.next_delay_s()
                    is_late = (now := time.monotonic()) + delay_s >= gives_up_at
                    if is_late and now >= self._next_report_at and (waits or is_in_worker_task()):
                        self._next_report_at = now + _OUTAGE_TTL_S / 3
                        # The empty context leaves the caller's deadline behind.
                        Context().run(start_call, partial(self._report_outage, error))
                    if is_late and not waits:
                        raise PayloadsUnavailable(
                            "PAYLOAD-001",
                            f"the payload store {self.settings.store} is unavailable: {error}",
                            at="[payloads].store",
                            fix="check that it exists, has room, and that this process may read and write it",
                        ) from error
                    if waits and SLOT.is_worker_draining and getattr(current_task(), "acks_late", True):
                        raise Reject("the worker is stopping", requeue=True) from error
                    if waits and not is_waiting:
                        is_waiting = True
                        stack.enter_context(SLOT.pausing_time_limits())
                        SLOT.lift_time_limits()
                        emit("payloads", "payloads.waiting", error=str(error))
                time.sleep(delay_s)

    def _report_outage(self, error: OSError) -> None:
        plan, text = self._plan, redacted(f"a worker on {socket.gethostname()} has just reported: {error}")
        with closing(open_coordination(plan.coordination, plan.folder)) as store:
            overwrite_document(store, plan.name + OUTAGE_KEY, text.encode(), timedelta(seconds=_OUTAGE_TTL_S))


def open_objects(plan: Plan) -> ObjectStore:
    """Return the directory or the bucket of a plan that has `[payloads]`."""
    [store] = (store for store in stores_of(plan) if store.name == "payloads")
    if store.folder is not None:
        return Directory(plan.folder / store.folder)
    try:
        from celeriac.payloads.s3 import Bucket  # noqa: PLC0415 - optional
    except ModuleNotFoundError as error:
        raise PayloadError(
            "PAYLOAD-006",
            "a payload store in S3 needs the package boto3, which is not installed",
            at="[payloads].store",
            fix=install_command("s3"),
            is_permanent=True,
        ) from error
    return Bucket(store.url, plan.sending.deadline.total_seconds())


def is_in_worker_task() -> bool:
    """Return whether the caller is part of a task that a broker has delivered, and should wait out an outage."""
    task = current_task()
    return task is not None and not (task.request.called_directly or task.request.is_eager)


def install_payload_store(app: Any, plan: Plan) -> None:
    """Give an app the store that its plan specifies, if any."""
    setattr(app, _ATTRIBUTE, plan.payloads and PayloadStore(app, plan, plan.payloads))


def payload_store_of(app: Any) -> PayloadStore | None:
    """Return an app's store, or None if its plan has no `[payloads]`."""
    return getattr(app, _ATTRIBUTE, None)


def require_payload_store(app: Any) -> PayloadStore:
    """Return the store of an app that has received a reference, or raise `PayloadError`."""
    if (store := payload_store_of(app)) is None:
        raise PayloadError(
            "PAYLOAD-007",
            "a value is stored by reference, but the plan of this process has no [payloads]",
            fix="give every process the same [payloads], and replay the task if it has become a dead letter",
        )
    return store
