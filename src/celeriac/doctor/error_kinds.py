"""Common kinds of errors, which are recognized by their text, and the first thing to do about each."""

from __future__ import annotations

import re
from typing import NamedTuple


class ErrorKind(NamedTuple):
    """A kind of error. `follows_load` says whether more calls can cause it."""

    pattern: str
    fix: str
    follows_load: bool = False


CRASH = ErrorKind(
    r"WorkerLost|MemoryError",
    "look in the logs of the workers and the kernel for memory kills and segmentation faults",
)
STORAGE = ErrorKind(r"no space left|disk (quota|full)|read-only file system", "free or repair the disk")
QUOTA = ErrorKind(
    r"\b429\b|rate.?limit|too.?many.?requests|throttl|quota",
    "give the task a rate within the quota of the service that it calls",
    follows_load=True,
)
#: The first match applies.
_KINDS = (
    CRASH,
    STORAGE,
    ErrorKind(
        r"^(\w+\.)*(Key|Type|Attribute|Index|Name|Import|ModuleNotFound|Validation)Error",
        "find which code or data has changed, starting from the traceback",
    ),
    ErrorKind(r"too many open files", "find what leaks files or sockets, and restart the workers"),
    ErrorKind(
        r"TimeLimitExceeded",
        "find what makes it outlast its time limit, or raise that limit",
        follows_load=True,
    ),
    QUOTA,
    ErrorKind(
        r"too many (connections|clients)|pool.{0,20}(limit|exhausted|timeout)|deadlock|lock.{0,6}timeout|is locked",
        "find what holds the connections or locks, and lower the task's concurrency",
        follows_load=True,
    ),
    ErrorKind(r"certificate", "check the expiry and the trust chain of the certificate"),
    ErrorKind(
        r"\b40[13]\b|unauthori[sz]ed|forbidden|authenticat|credential|(permission|access).?denied",
        "check whether its credentials have expired, changed or lost a permission",
    ),
    ErrorKind(r"gaierror|name.?resolution|service not known", "check DNS and the host name that it uses"),
    ErrorKind(
        r"\b50[234]\b|timed?.?out|connection|unavailable",
        "check the service that it calls, and the network to it",
        follows_load=True,
    ),
)


def classify_error(error: str) -> ErrorKind | None:
    """Return the kind of an error, given its class and its message."""
    return next((kind for kind in _KINDS if re.search(kind.pattern, error, re.IGNORECASE)), None)
