"""What a worker's main process does with a call that is stored by reference."""

from typing import override

from celery.app.task import Context
lazy from celery import Celery
lazy from kombu.message import Message

from celeriac.backends.buffer import BUFFER
from celeriac.events import emit
from celeriac.internals.python import cached_property
from celeriac.message import TaskMessage
from celeriac.payloads.calls import load_call_briefly, not_loaded
from celeriac.payloads.store import Note, Reference, is_sole_owner, payload_store_of
from celeriac.protocols import Args, Kwargs
from celeriac.tasks.outcomes import Continued, Failed, Ignored, Outcome, Revoked, Succeeded


class StoredCallContext(Context):
    """The request that handlers and signal receivers get. It loads the arguments only if one of them reads them."""

    __slots__ = ("_app", "_received")

    def __init__(self, app: Celery, received: Message, stub: Context) -> None:
        vars(self).update({name: it for name, it in vars(stub).items() if name not in ("args", "kwargs")})
        self._app = app
        self._received = received

    @cached_property
    @override
    def args(self) -> Args:  # type: ignore[override]
        return self._body[0]

    @cached_property
    @override
    def kwargs(self) -> Kwargs:  # type: ignore[override]
        return self._body[1]

    @cached_property
    def _body(self) -> tuple[Args, Kwargs]:
        stub = self._received
        try:
            message = TaskMessage(stub.body, stub.content_type, stub.content_encoding, stub.headers)
            (args, kwargs, *_), _ = load_call_briefly(self._app, message)
        except Exception as error:  # The report of a failure must not depend on the store.
            return [], not_loaded(error)
        return args, kwargs


def note_outcome(app: Celery, message: TaskMessage, outcome: Outcome, *, is_trusted: bool) -> None:
    """Let the sweeper delete a call that has ended, or keep it for its dead letter. A failure only delays deletion.

    After any other outcome, including `Merged`, another message with the same reference may exist.
    """
    store = payload_store_of(app)
    if store is None or not isinstance(outcome, Succeeded | Continued | Ignored | Revoked | Failed):
        return
    try:
        name = Reference.parse(message.payload_reference).name
        is_owner = is_sole_owner(message.id, name)
        if isinstance(outcome, Failed) and outcome.is_dead_letter:
            if is_owner or is_trusted:
                store.write_note(name, Note("call", message.id, state="dead"))
        elif is_owner and is_trusted:
            # Until the result is stored, a crash makes the task run again.
            BUFFER.flush()
            store.write_note(name, Note("call", message.id, state="ended"))
    except Exception as error:
        emit("payloads", "payloads.not_released", task_id=message.id[:80], error=str(error))
