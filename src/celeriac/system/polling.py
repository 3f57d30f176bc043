"""Waiting on file descriptors, including high-numbered ones and under gevent or eventlet."""

import math
import select
from collections.abc import Iterable


def wait_until_readable(descriptors: Iterable[int], timeout_s: float | None) -> list[int]:
    """Wait until at least one descriptor is readable or has been closed by its peer.

    Args:
        descriptors: The file descriptors to watch.
        timeout_s: The maximum wait, or None to wait indefinitely.

    Returns:
        The ready descriptors, or an empty list after a timeout.
    """
    return _wait(descriptors, timeout_s, is_writing=False)


def wait_until_writable(descriptors: Iterable[int], timeout_s: float | None) -> list[int]:
    """Wait like `wait_until_readable`, until a descriptor is writable or has failed."""
    return _wait(descriptors, timeout_s, is_writing=True)


def _wait(descriptors: Iterable[int], timeout_s: float | None, *, is_writing: bool) -> list[int]:
    if not hasattr(select, "poll"):
        # eventlet removes `poll`, but its own `select` has no limit on descriptor numbers.
        if is_writing:
            return select.select([], list(descriptors), [], timeout_s)[1]
        return select.select(list(descriptors), [], [], timeout_s)[0]
    # `select` rejects descriptors above 1023, which a process with many connections can reach.
    poller = select.poll()
    for descriptor in descriptors:
        poller.register(descriptor, select.POLLOUT if is_writing else select.POLLIN)
    timeout_ms = None if timeout_s is None else math.ceil(max(timeout_s, 0.0) * 1000)
    return [descriptor for descriptor, _ in poller.poll(timeout_ms)]
