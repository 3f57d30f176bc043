"""Faster encoding and decoding of AMQP 0-9-1 field tables (message headers), with the same results as py-amqp.

Messages of the same task have the same headers at the same offsets, and differ only in some values. A table's
layout is therefore cached, and later tables with that layout are decoded in a few calls instead of field by
field.

Source: AMQP 0-9-1, section 4.2.5.5, with RabbitMQ's field types.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import count
from struct import Struct, calcsize
from typing import Any

_DOUBLE = Struct(">d")
_INT = range(-(2**31) + 1, 2**31)
#: AMQP's numeric types and their `struct` format codes.
_NUMBERS = {b"I": "i", b"L": "q", b"d": "d"}
#: The largest table whose layout is cached. There is one layout per size, so this limits the cache's memory.
_MAX_LAYOUT_BYTES = 1500
#: A layout is built once per this many cache misses, because that costs as much as decoding several tables.
_MISSES_PER_NEW_LAYOUT = 61


class UnsupportedTableValue(ValueError):
    """The value is not supported here, so py-amqp must encode or decode it."""


class CachedFieldTableLayout:
    """The offsets of the strings and numbers in a table, and the constant bytes between them.

    Raises:
        UnsupportedTableValue: If one of the table's values contains a nested list or table.
    """

    def __init__(self, table: Mapping[str, object]) -> None:
        texts: dict[str, tuple[int, str]] = {}
        numbers: dict[str, tuple[int, str]] = {}
        between, start, end = [], 0, 0
        for name, value in table.items():
            encoded = _encode_value(value)
            end += len(_encode_field_name(name)) + len(encoded)
            code = f"{len(encoded) - 5}s" if type(value) is str else _NUMBERS.get(encoded[:1])
            if code is not None:
                offset = end - calcsize(f">{code}")
                (texts if type(value) is str else numbers)[name] = offset, code
                between.append((start, f"{offset - start}s"))
                start = end
        self._between = _make_struct_unpacker([*between, (start, f"{end - start}s")])
        self._expected = self._between(encode_table(table))
        self._names = *texts, *numbers
        self._texts, self._numbers = (
            _make_struct_unpacker(texts.values()),
            _make_struct_unpacker(numbers.values()),
        )
        self._mutable = [
            (name, _copy_flat_container(field_value))
            for name, field_value in table.items()
            if isinstance(field_value, list | dict)
        ]
        self._table = {
            name: field_value if type(field_value) is bool else None for name, field_value in table.items()
        }
        self.size = end

    def read(self, data: bytes, at: int) -> dict[str, object] | None:
        """Decode the table of this layout's size at offset `at`, or return None if its layout differs."""
        if self._between(data, at) != self._expected:
            return None
        table: dict[str, Any] = self._table.copy()
        values = *map(bytes.decode, self._texts(data, at)), *self._numbers(data, at)
        table.update(zip(self._names, values, strict=True))
        for name, value in self._mutable:
            table[name] = value.copy()
        return table


def _make_struct_unpacker(fields: Iterable[tuple[int, str]]) -> Callable[..., tuple[Any, ...]]:
    """Return a function that unpacks fields, each given as an offset and a `struct` format code."""
    codes, end = ">", 0
    for offset, code in fields:
        codes += f"{offset - end}x{code}"
        end = offset + calcsize(f">{code}")
    return Struct(codes).unpack_from


def _copy_flat_container(value: list[object] | dict[str, object]) -> list[object] | dict[str, object]:
    """Return an independent copy of a list or dict.

    Raise `UnsupportedTableValue` if it contains another list or dict.
    """
    members = value.values() if isinstance(value, dict) else value
    if any(isinstance(member, list | dict) for member in members):
        raise UnsupportedTableValue
    return value.copy()


#: The cached layouts, by table size.
_layouts: dict[int, CachedFieldTableLayout] = {}
_misses = count(1)


def decode_table_with_cached_layout(data: bytes, at: int, end: int) -> dict[str, object]:
    """Decode the table whose fields are in `data[at:end]`.

    Raises:
        UnsupportedTableValue: If it has a field type that is left to py-amqp.
        ValueError, IndexError, struct.error: If the data is not a valid table.
    """
    layout = _layouts.get(end - at)
    table = layout.read(data, at) if layout is not None else None
    if table is None:
        table = _decode_table_field_by_field(data, at, end)
        if end - at <= _MAX_LAYOUT_BYTES and next(_misses) % _MISSES_PER_NEW_LAYOUT == 0:
            with suppress(UnsupportedTableValue):
                layout = CachedFieldTableLayout(table)
                _layouts[layout.size] = layout
    return table


def _decode_table_field_by_field(data: bytes, at: int, end: int) -> dict[str, object]:
    table: dict[str, object] = {}
    while at < end:
        start = at + 1
        at = start + data[at]
        name = data[start:at].decode()
        kind = data[at]
        if kind == 83:  # S, the most common type
            start = at + 5
            at = start + int.from_bytes(data[at + 1 : start])
            table[name] = data[start:at].decode()
        elif kind == 86:  # V
            table[name] = None
            at += 1
        else:
            table[name], at = _decode_value(data, at)
    return table


def _decode_value(data: bytes, at: int) -> tuple[object, int]:  # noqa: PLR0911 - one for each type
    kind, start = data[at], at + 1
    if kind == 83:  # S
        end = start + 4 + int.from_bytes(data[start : start + 4])
        return data[start + 4 : end].decode(), end
    if kind == 86:  # V
        return None, start
    if kind == 73:  # I
        return int.from_bytes(data[start : start + 4], signed=True), start + 4
    if kind == 76:  # L. Type "l" is left to py-amqp, whose versions decode it differently.
        return int.from_bytes(data[start : start + 8], signed=True), start + 8
    if kind == 116:  # t
        return data[start] != 0, start + 1
    if kind == 100:  # d
        return _DOUBLE.unpack_from(data, start)[0], start + 8
    end = start + 4 + int.from_bytes(data[start : start + 4])
    if kind == 70:  # F
        return _decode_table_field_by_field(data, start + 4, end), end
    if kind != 65:  # A
        raise UnsupportedTableValue
    values, at = [], start + 4
    while at < end:
        value, at = _decode_value(data, at)
        values.append(value)
    return values, at


# Writing.


def encode_short_string(text: str) -> bytes:
    """Encode a string of up to 255 bytes with its length prefix."""
    encoded = text.encode()
    return len(encoded).to_bytes(1) + encoded


_encode_field_name = lru_cache(maxsize=1000)(encode_short_string)


def encode_table(table: Mapping[str, object]) -> bytes:
    """Encode a table's fields without the length prefix. Raise `UnsupportedTableValue` for an unsupported value."""
    parts: list[bytes] = []
    add = parts.append
    for name, value in table.items():
        add(_encode_field_name(name))
        if value is None:
            add(b"V")
        elif type(value) is str:
            text = value.encode()
            add(b"S" + len(text).to_bytes(4))
            add(text)
        else:
            add(_encode_value(value))
    return b"".join(parts)


def _encode_value(value: Any) -> bytes:  # noqa: PLR0911 - one for each type
    kind = type(value)
    if kind is str:
        text = value.encode()
        return b"S" + len(text).to_bytes(4) + text
    if value is None:
        return b"V"
    if kind is bool:
        return b"t\1" if value else b"t\0"
    if kind is int:
        return (
            b"I" + value.to_bytes(4, signed=True) if value in _INT else b"L" + value.to_bytes(8, signed=True)
        )
    if kind is float:
        return b"d" + _DOUBLE.pack(value)
    if kind is dict:
        table = encode_table(value)
        return b"F" + len(table).to_bytes(4) + table
    if kind is list or kind is tuple:
        values = b"".join(map(_encode_value, value))
        return b"A" + len(values).to_bytes(4) + values
    raise UnsupportedTableValue
