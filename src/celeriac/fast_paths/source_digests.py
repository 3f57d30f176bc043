"""Checks that Celery's version has been tested, and that copied library functions still have the same source."""

import os
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from hashlib import sha256
from importlib import import_module
from pathlib import Path
from types import CodeType
from typing import Any

import celery

#: The minor versions of Celery that the tests run on. A new one can change any method that Celeriac overrides.
TESTED_CELERY_VERSIONS = ("5.7",)
UNTESTED_CELERY_FIX = f"upgrade Celeriac, or install 'celery=={TESTED_CELERY_VERSIONS[-1]}.*'"

#: A comma-separated list of fast paths to disable, or "all". Use it for benchmarks, or to rule out a fast path as
#: the cause of a problem.
VARIABLE = "CELERIAC_SLOW_PATHS"

#: Maps "module:Class.function" to the digests of its source, one for each version that the copy was checked against.
type Copied = Mapping[str, tuple[str, ...]]


#: Whether each fast path is enabled, by name.
_enabled_by_path: dict[str, bool] = {}


def describe_untested_celery() -> str | None:
    """Return a warning if the installed minor version of Celery has not been tested."""
    if ".".join(celery.__version__.split(".")[:2]) in TESTED_CELERY_VERSIONS:
        return None
    tested = ", ".join(TESTED_CELERY_VERSIONS)
    return (
        f"this release of Celeriac has not been tested with Celery {celery.__version__}, only with {tested}"
    )


def slow_path_names() -> set[str]:
    """Return the names that CELERIAC_SLOW_PATHS lists."""
    return set(os.environ.get(VARIABLE, "").replace(",", " ").split())


def is_fast_path_enabled(path: str, copied: Copied) -> bool:
    """Return whether a fast path is enabled and all the functions that it copies have known source.

    `path` is its name in CELERIAC_SLOW_PATHS. The answer is computed once per process.
    """
    is_enabled = _enabled_by_path.get(path)
    if is_enabled is None:
        slow = slow_path_names()
        is_enabled = _enabled_by_path[path] = not (
            path in slow or "all" in slow or functions_with_changed_source(copied)
        )
    return is_enabled


def functions_with_changed_source(copied: Copied) -> dict[str, str]:
    """Return the functions whose source has an unknown digest, each with that digest."""
    digests = {name: source_digest(name) for name in copied}
    return {name: found for name, found in digests.items() if found not in copied[name]}


def source_digest(name: str) -> str:
    """Return the digest of a function's source, or "" if the function or its source is missing."""
    module, _, path = name.partition(":")
    try:
        found: Any = import_module(module)
        for part in path.split("."):
            found = vars(found)[part]
        if isinstance(found, property):
            found = found.fget
        elif isinstance(found, cached_property):
            found = found.func
        code = found.__code__
        lines = _read_source_file_lines(code.co_filename)
    except ImportError, KeyError, AttributeError, OSError, UnicodeError:
        return ""
    return sha256("\n".join(_function_lines_without_comments(code, lines)).encode()).hexdigest()[:12]


def _function_lines_without_comments(code: CodeType, lines: Sequence[str]) -> Iterator[str]:
    """Yield a function's source lines without comments, blank lines and its docstring."""
    first, numbers = code.co_firstlineno, set(_code_line_numbers(code))
    body = min(numbers - {first}, default=first)
    is_head = True
    for number in range(first, max(numbers) + 1):
        line = lines[number - 1].strip()
        is_head = is_head and number < body and '"""' not in line
        if (is_head or number >= body) and line and not line.startswith("#"):
            yield line


@lru_cache(maxsize=8)
def _read_source_file_lines(path: str) -> list[str]:
    return Path(path).read_text("utf-8").splitlines()


def _code_line_numbers(code: CodeType) -> Iterator[int]:
    """Yield the numbers of the lines that contain a function's code, including nested functions."""
    yield code.co_firstlineno
    for _, _, line in code.co_lines():
        if line is not None:
            yield line
    for const in code.co_consts:
        if isinstance(const, CodeType):
            yield from _code_line_numbers(const)
