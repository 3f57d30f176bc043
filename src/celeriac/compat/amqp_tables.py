"""Field tables of AMQP 0-9-1, which hold a message's headers: read and written as py-amqp does, in fewer steps.

The messages of one task have the same headers in the same places, and differ in some values. So the layout of a table
is remembered, and the next table that has it is read in a few calls, not field by field.
Source: AMQP 0-9-1, section 4.2.5.5, with RabbitMQ's types of fields.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import count
from struct import Struct, calcsize
from typing import Any

_DOUBLE = Struct(">d")
_INT = range(-(2**31) + 1, 2**31)
#: AMQP's types of numbers, and what `struct` calls them
_NUMBERS = {b"I": "i", b"L": "q", b"d": "d"}
#: tables of more bytes get no layout; there is one layout for each size, so this bounds their memory
_LAYOUT_BYTES = 1500
#: one of so many tables that fit no layout gets its own: making one takes as long as reading several
_LEARNS_EVERY = 61


class Unusual(ValueError):
    """py-amqp reads or writes this by itself."""


class Layout:
    """The places of the texts and numbers in a table, and the bytes between them.

    Raises: Unusual if the table holds a list or table within another.
    """

    def __init__(self, table: Mapping[str, Any]) -> None:
        texts: dict[str, tuple[int, str]] = {}
        numbers: dict[str, tuple[int, str]] = {}
        between, start, end = [], 0, 0
        for name, value in table.items():
            written = _written(value)
            end += len(_name(name)) + len(written)
            code = f"{len(written) - 5}s" if type(value) is str else _NUMBERS.get(written[:1])
            if code is not None:
                place = end - calcsize(f">{code}")
                (texts if type(value) is str else numbers)[name] = place, code
                between.append((start, f"{place - start}s"))
                start = end
        self._between = _reader([*between, (start, f"{end - start}s")])
        self._expected = self._between(written_table(table))
        self._names = *texts, *numbers
        self._texts, self._numbers = _reader(texts.values()), _reader(numbers.values())
        self._mutable = [(name, _flat(it)) for name, it in table.items() if isinstance(it, list | dict)]
        self._table = {name: it if type(it) is bool else None for name, it in table.items()}
        self.size = end

    def read(self, data: bytes, at: int) -> dict[str, Any] | None:
        """Return the table of this layout's size that begins at a place; None if it has another layout."""
        if self._between(data, at) != self._expected:
            return None
        table: dict[str, Any] = self._table.copy()
        values = *map(bytes.decode, self._texts(data, at)), *self._numbers(data, at)
        table.update(zip(self._names, values, strict=True))
        for name, value in self._mutable:
            table[name] = value.copy()
        return table


def _reader(fields: Iterable[tuple[int, str]]) -> Callable[..., tuple[Any, ...]]:
    """Return what unpacks these fields, each given by its place and its code of `struct`."""
    codes, end = ">", 0
    for place, code in fields:
        codes += f"{place - end}x{code}"
        end = place + calcsize(f">{code}")
    return Struct(codes).unpack_from


def _flat(value: list[Any] | dict[str, Any]) -> list[Any] | dict[str, Any]:
    """Return a copy that shares nothing mutable with the value. Raises: Unusual."""
    if any(isinstance(it, list | dict) for it in (value.values() if isinstance(value, dict) else value)):
        raise Unusual
    return value.copy()


#: by their sizes
_layouts: dict[int, Layout] = {}
_misses = count(1)


def read_table(data: bytes, at: int, end: int) -> dict[str, Any]:
    """Return the table whose fields lie between two places.

    Raises: Unusual; ValueError, IndexError or struct.error if it is no table.
    """
    layout = _layouts.get(end - at)
    table = layout.read(data, at) if layout is not None else None
    if table is None:
        table = _table(data, at, end)
        if end - at <= _LAYOUT_BYTES and next(_misses) % _LEARNS_EVERY == 0:
            with suppress(Unusual):
                layout = Layout(table)
                _layouts[layout.size] = layout
    return table


def _table(data: bytes, at: int, end: int) -> dict[str, Any]:
    table: dict[str, Any] = {}
    while at < end:
        start = at + 1
        at = start + data[at]
        name = data[start:at].decode()
        kind = data[at]
        if kind == 83:  # S: most fields are texts
            start = at + 5
            at = start + int.from_bytes(data[at + 1 : start])
            table[name] = data[start:at].decode()
        elif kind == 86:  # V
            table[name] = None
            at += 1
        else:
            table[name], at = _value(data, at)
    return table


def _value(data: bytes, at: int) -> tuple[Any, int]:  # noqa: PLR0911 - one for each type
    kind, start = data[at], at + 1
    if kind == 83:  # S
        end = start + 4 + int.from_bytes(data[start : start + 4])
        return data[start + 4 : end].decode(), end
    if kind == 86:  # V
        return None, start
    if kind == 73:  # I
        return int.from_bytes(data[start : start + 4], signed=True), start + 4
    if kind == 76:  # L; earlier versions of py-amqp read an l in another way
        return int.from_bytes(data[start : start + 8], signed=True), start + 8
    if kind == 116:  # t
        return data[start] != 0, start + 1
    if kind == 100:  # d
        return _DOUBLE.unpack_from(data, start)[0], start + 8
    end = start + 4 + int.from_bytes(data[start : start + 4])
    if kind == 70:  # F
        return _table(data, start + 4, end), end
    if kind != 65:  # A
        raise Unusual
    values, at = [], start + 4
    while at < end:
        value, at = _value(data, at)
        values.append(value)
    return values, at


# Writing.


def short_text(text: str) -> bytes:
    """Return a text of up to 255 bytes, after its length."""
    written = text.encode()
    return len(written).to_bytes(1) + written


_name = lru_cache(maxsize=1000)(short_text)


def written_table(table: Mapping[str, Any]) -> bytes:
    """Return the fields of a table, without their length. Raises: Unusual."""
    parts: list[bytes] = []
    add = parts.append
    for name, value in table.items():
        add(_name(name))
        if value is None:
            add(b"V")
        elif type(value) is str:
            text = value.encode()
            add(b"S" + len(text).to_bytes(4))
            add(text)
        else:
            add(_written(value))
    return b"".join(parts)


def _written(value: Any) -> bytes:  # noqa: PLR0911 - one for each type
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
        table = written_table(value)
        return b"F" + len(table).to_bytes(4) + table
    if kind is list or kind is tuple:
        values = b"".join(map(_written, value))
        return b"A" + len(values).to_bytes(4) + values
    raise Unusual
