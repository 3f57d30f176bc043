"""Finds the instances of a class, wherever the application keeps them."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

#: Some versions of Python start with a few hundred frozen objects.
_FROZEN_AT_START = 1000


@contextmanager
def unfrozen() -> Iterator[None]:
    """Show the garbage collector's functions the objects that have been frozen."""
    is_frozen = gc.get_freeze_count() > _FROZEN_AT_START
    if is_frozen:
        gc.unfreeze()
    try:
        yield
    finally:
        if is_frozen:
            gc.freeze()


def unfrozen_instances(base: type) -> list[Any]:
    """Return the instances of a class and of its subclasses that are not frozen."""
    kinds = [base]
    for kind in kinds:
        kinds += kind.__subclasses__()
    # Unlike `get_objects`, this writes to none of the pages that a child shares with its parent.
    return [each for each in gc.get_referrers(*kinds) if issubclass(type(each), base)]
