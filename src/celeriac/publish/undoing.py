"""Undoes what a send has changed beforehand, such as the result under a reused task id, if the send is refused."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from kombu.exceptions import EncodeError

from celeriac.errors import CeleriacError

_UNDOS: ContextVar[list[Callable[[], None]] | None] = ContextVar("celeriac-undos", default=None)


def undo_if_refused(undo: Callable[[], None]) -> None:
    """Call a function if the send that is in progress is refused. It must not raise an error."""
    if (undos := _UNDOS.get()) is not None:
        undos.append(undo)


@contextmanager
def undoing_refused_send() -> Iterator[None]:
    """Surround a send, or a part of one. A group is published only after all its calls have returned."""
    enclosing = _UNDOS.get()
    undos: list[Callable[[], None]] = []
    _UNDOS.set(undos)
    try:
        yield
    except Exception as error:
        if isinstance(error, EncodeError | TypeError) or (
            isinstance(error, CeleriacError) and error.sent_nothing
        ):
            while undos:
                undos.pop()()
        raise
    finally:
        _UNDOS.set(enclosing)
        if enclosing is not None:
            enclosing += undos
