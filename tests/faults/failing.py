"""Making single calls of a real store or broker fail."""

from collections.abc import Container, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any
from unittest.mock import patch


@contextmanager
def failing(
    owner: object, name: str, error: Exception, *, spared: Container[int] = (), loses_reply: bool = False
) -> Iterator[None]:
    """Make a function raise `error` during the block, and assert that it has done so at least once.

    Args:
        spared: The numbers of the calls that succeed, starting at 0.
        loses_reply: Whether a failing call takes effect before it raises.
    """

    def call(*args: Any, **kwargs: Any) -> Any:
        nonlocal has_failed
        if next(numbers) in spared:
            return real(*args, **kwargs)
        if loses_reply:
            real(*args, **kwargs)
        has_failed = True
        raise error

    real, numbers, has_failed = getattr(owner, name), count(), False
    with patch.object(owner, name, call):
        yield
    assert has_failed, f"no call of {name} has failed"
