"""What differs between the supported versions of Python."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

__all__ = ["cached_property"]

if TYPE_CHECKING:
    from functools import cached_property
else:

    class cached_property(functools.cached_property):  # noqa: N801
        """A cached property that gives every thread the same value: the first one that was computed.

        From Python 3.12, threads that read the standard one together each get their own value. Before that, it
        holds one lock for all instances, which a forked child can inherit in the locked state.
        """

        def __get__(self, instance: object, owner: type | None = None) -> Any:
            if instance is None:
                return self
            return vars(instance).setdefault(self.attrname, self.func(instance))
