"""JSON as kombu writes and reads it, byte for byte, by msgspec: in a quarter of the time, where both mean the same.

What only kombu can spell (a date, a signature, text that is not ASCII) is left to kombu, as is all of it where the team
has registered another serializer as "json".
"""

from __future__ import annotations

from typing import Any

import msgspec
from kombu.serialization import registry
from kombu.utils import json as stock

#: what JSON is called by who sends it, and in a message
NAME, CONTENT_TYPE = "json", "application/json"

_PLAIN = frozenset({str, int, bool, type(None)})


def is_plain(value: Any) -> bool:
    """Return whether JSON has one spelling for all of it, but for its text."""
    kind = type(value)
    # Loops, and few calls: this is done for each message that is sent.
    if kind is dict:
        for key, each in value.items():
            if type(key) is not str or (type(each) not in _PLAIN and not is_plain(each)):
                return False
        return True
    if kind is list or kind is tuple:
        for each in value:  # noqa: SIM110
            if type(each) not in _PLAIN and not is_plain(each):
                return False
        return True
    # Others are written with an exponent, or are no numbers in JSON.
    return kind in _PLAIN or (kind is float and (value == 0 or 1e-4 <= abs(value) < 1e16))


def encoded(value: Any) -> str | None:
    """Return what the serializer "json" writes; None where that is for kombu to do."""
    known = registry._encoders.get(NAME)
    if known is None or known.encoder is not stock.dumps:
        return None
    is_single = type(value) in _PLAIN
    try:
        written = msgspec.json.encode(value) if is_single or is_plain(value) else b"\x7f"
    except (
        ValueError,
        RecursionError,
    ):  # a lone surrogate, which Python's JSON writes; a value within itself
        return None
    if not written.isascii() or 0x7F in written:
        return None
    if is_single:
        return written.decode()
    # With a space after each comma and colon, as Python has it.
    return msgspec.json.format(written, indent=0).decode()


def is_read_by_kombu() -> bool:
    """Return whether JSON is decoded by kombu, and by nobody's own function."""
    return registry._decoders.get(CONTENT_TYPE) is stock.loads


def decoded(text: bytes) -> Any:
    """Read JSON as kombu does, and raise what kombu raises."""
    if b'"__type__"' not in text:  # kombu's own spelling of dates and the like
        try:
            return msgspec.json.decode(text)
        except msgspec.DecodeError:
            pass  # Python writes lone surrogates, NaN and Infinity, which JSON does not know
    return stock.loads(text)


class QuickJson:
    """Put before a class of kombu's messages, it reads their JSON in less time."""

    body: Any
    accept: Any
    content_type: Any

    def _decode(self) -> Any:
        # Without `accept`, kombu asks which types are disabled in this process.
        is_ours = self.content_type == CONTENT_TYPE and CONTENT_TYPE in (self.accept or ())
        if is_ours and type(self.body) is bytes and self.body and is_read_by_kombu():
            try:
                return decoded(self.body)
            except Exception:  # noqa: S110 - kombu meets it again, and raises it as its own
                pass
        stock: Any = super()
        return stock._decode()
