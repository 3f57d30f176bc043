"""The results and chord parts of encrypted tasks.

As with a large result, the backend holds a *summary* with the task's id and state. The encrypted record is inserted
before the summary's last byte, so a reader that does not know the format gets an error instead of a wrong value.
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from celery import Celery, states

from celeriac.errors import MessageRefused, SecurityError
from celeriac.message.codec import body_to_bytes
from celeriac.payloads.results import is_reading_summaries
from celeriac.security import message_guard_of
from celeriac.security.hiding import USED_KEYS, is_encrypted_request, is_encrypted_task_running

_MARK = b"\0celeriac sealed\0"
#: Redis appends spaces to a part that its chord contains more than once.
_TRAILER = re.compile(rb"(?P<key>[0-9a-f]+):(?P<record>[A-Za-z0-9+/=]+)\0(?P<last>.) *", re.DOTALL)


@contextmanager
def passing_on_encryption() -> Iterator[None]:
    """Once the block has read an encrypted record, encrypt the failures that it stores and the tasks that it sends."""
    token = USED_KEYS.set(set(USED_KEYS.get() or ()))
    try:
        yield
    finally:
        USED_KEYS.reset(token)


def must_encrypt(app: Celery, request: object, state: object) -> bool:
    """Return whether a state that is stored for a request may contain an encrypted task's data."""
    if state == states.REVOKED and not app.conf.result_extended:
        return False
    # A task also stores its failure for the rest of its chain, and for its chord.
    is_passed_on = state == states.FAILURE and (USED_KEYS.get() or is_encrypted_task_running())
    if not is_passed_on and not is_encrypted_request(request):
        return False
    guard = message_guard_of(app)
    return guard is not None and guard.has_keys


def encrypt_result(app: Celery, record: bytes | str, summary: bytes | str) -> bytes:
    """Return what the backend holds in place of an encoded record. `must_encrypt` must have returned True."""
    guard = message_guard_of(app)
    assert guard is not None
    kept = body_to_bytes(summary)
    ciphertext = guard.key_ring.encrypt(body_to_bytes(record), kept)
    trailer = guard.key_ring.newest.encode() + b":" + b64encode(ciphertext)
    return b"".join((kept[:-1], _MARK, trailer, b"\0", kept[-1:]))


def decrypt_result(app: Celery, stored: bytes | str) -> Any:
    """Return the encoded record that a backend's value stands for, which is usually that value itself.

    Raises:
        SecurityError: If the record is encrypted, and this process cannot decrypt it.
    """
    if not isinstance(stored, bytes | memoryview | str):
        return stored
    start, mark, rest = body_to_bytes(stored).rpartition(_MARK)
    trailer = _TRAILER.fullmatch(rest) if mark else None
    if trailer is None:
        return stored
    summary = start + trailer["last"]
    key = trailer["key"].decode()
    guard = message_guard_of(app)
    if guard is not None and guard.has_keys and key in guard.key_ring.fingerprints:
        if (used := USED_KEYS.get()) is not None:
            used.add(key)
        try:
            return guard.key_ring.decrypt(key, b64decode(trailer["record"]), summary)
        except (MessageRefused, ValueError) as error:
            raise SecurityError(
                "SEC-921",
                "an encrypted result was changed after it was stored",
                at="the result backend",
                fix="find out who can write to the result backend, and send the task again",
            ) from error
    if is_reading_summaries():
        return summary
    raise SecurityError(
        "SEC-920",
        f'the result is encrypted with the key "{key}", which this process does not have',
        at="[security].keys",
        fix="add the key to this process's keys",
    )
