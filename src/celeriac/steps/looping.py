"""Ensures that only a `for` statement consumes `each`.

An item counts as finished when the next one is requested. Anything that reads ahead, such as `list`, `batched` or a
thread pool, would therefore finish items before the task has handled them. An iterator cannot see what becomes of its
items, so this looks at the instruction that starts the iteration.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any, NoReturn

_COMPREHENSIONS = frozenset({"<listcomp>", "<setcomp>", "<dictcomp>"})
_STARTS = frozenset({("GET_ITER", "FOR_ITER"), ("GET_AITER", "GET_ANEXT")})


class _ForStatementOnly:
    def __init__(self, iterator: Any, error: Callable[[str], Exception]) -> None:
        self._iterator, self._error = iterator, error

    def _start(self, caller: FrameType) -> Any:
        code = caller.f_code
        if caller.f_lasti not in _for_statements(code):
            self._refuse()
        if code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
            raise self._error(f"the generator {code.co_name} iterates over it")
        if self._iterator is None:
            raise self._error("a second loop iterates over it")
        iterator, self._iterator = self._iterator, None
        return iterator

    def _refuse(self) -> NoReturn:
        raise self._error("a function or a comprehension iterates over it")


class ForStatementItems(_ForStatementOnly):
    """Gives an iterator to one `for` statement. For any other use, it raises what `error` makes of the reason."""

    def __iter__(self) -> Iterator[Any]:
        return self._start(sys._getframe(1))  # type: ignore[no-any-return]

    def __next__(self) -> NoReturn:
        self._refuse()


class AsyncForStatementItems(_ForStatementOnly):
    """The same for `async for`."""

    def __aiter__(self) -> AsyncIterator[Any]:
        return self._start(sys._getframe(1))  # type: ignore[no-any-return]

    def __anext__(self) -> NoReturn:
        self._refuse()


@lru_cache(maxsize=256)
def _for_statements(code: CodeType) -> frozenset[int]:
    """Return the offsets of the instructions with which a function's `for` statements get their iterators."""
    if code.co_name in _COMPREHENSIONS:
        return frozenset()
    instructions = [item for item in dis.get_instructions(code) if item.opname != "EXTENDED_ARG"]
    return frozenset(
        start.offset
        for before, (start, after) in zip(instructions, pairwise(instructions[1:]), strict=False)
        # Since Python 3.12 a comprehension is inlined, and swaps its empty result below the iterable.
        if (start.opname, after.opname) in _STARTS and before.opname != "SWAP"
    )
