"""Formats exceptions that recur, as they do when many tasks fail or retry for one reason.

Most of the work depends only on the code locations of a traceback, so it is cached by them.
"""

import traceback
from collections.abc import Callable
from types import TracebackType
from typing import Any

#: The number of distinct tracebacks that are cached.
_CACHED_MAX = 128
#: The text that the `traceback` module puts between chained exceptions, and before the frames of each.
_SEPARATORS = (
    "\nThe above exception was the direct cause of the following exception:\n\n",
    "\nDuring handling of the above exception, another exception occurred:\n\n",
)
_HEADER = "Traceback (most recent call last):\n"

_cache: dict[tuple[object, ...], Any] = {}


def format_exception(error: BaseException) -> list[str]:
    """Return the same parts as `traceback.format_exception`, reusing the text of frames that were seen before."""
    chain = _chained_exceptions(error)
    messages = traceback.format_exception(error, limit=0)
    is_group = any(isinstance(link, BaseExceptionGroup) for link in chain)
    if is_group or sum(message in _SEPARATORS for message in messages) != len(chain) - 1:
        return traceback.format_exception(error)
    parts = [*cache_by_locations(_format_frames, chain.pop().__traceback__)]
    for message in messages:
        parts.append(message)
        if message in _SEPARATORS:
            parts += cache_by_locations(_format_frames, chain.pop().__traceback__)
    return parts


def _chained_exceptions(error: BaseException) -> list[BaseException]:
    """Return an exception and those that led to it, newest first."""
    chain: list[BaseException] = []
    link: BaseException | None = error
    while link is not None and not any(link is seen for seen in chain):
        chain.append(link)
        has_context = link.__cause__ is None and not link.__suppress_context__
        link = link.__context__ if has_context else link.__cause__
    return chain


def _format_frames(frames: TracebackType | None) -> list[str]:
    lines = traceback.format_tb(frames)
    return [_HEADER, *lines] if lines else []


def cache_by_locations[Derived](
    derive: Callable[[TracebackType | None], Derived], frames: TracebackType | None
) -> Derived:
    """Return `derive(frames)`, or its earlier result for a traceback with the same code locations."""
    locations: list[object] = [derive]
    codes = []
    entry = frames
    while entry is not None:
        codes.append(entry.tb_frame.f_code)
        locations += id(codes[-1]), entry.tb_lasti, entry.tb_lineno
        entry = entry.tb_next
    key = tuple(locations)
    cached = _cache.get(key)
    if cached is None:
        if len(_cache) >= _CACHED_MAX:
            _cache.clear()
        # Keep the code objects alive, so that their ids are not reused. Hashing them instead would be slow.
        cached = _cache[key] = derive(frames), codes
    derived: Derived = cached[0]
    return derived
