"""Support for applications whose subclasses override a method under the name that it had in an earlier release."""

from __future__ import annotations

from inspect import isfunction
from typing import Any, TypeVar

T = TypeVar("T")


def honor_overrides_of_aliases(cls: type[T]) -> type[T]:
    """Make a subclass's override of an alias, such as `old_name = new_name`, also override the aliased method."""
    current_names: dict[int, str] = {}
    aliases = {
        name: current_name
        for name, member in vars(cls).items()
        if (isfunction(member) or isinstance(member, property))
        and (current_name := current_names.setdefault(id(member), name)) != name
    }
    base: Any = cls

    def copy_overrides(subclass: type, /, **options: Any) -> None:
        super(base, subclass).__init_subclass__(**options)
        for alias, current_name in aliases.items():
            members = next(
                vars(owner) for owner in subclass.__mro__ if {alias, current_name} & vars(owner).keys()
            )
            if current_name not in members:
                setattr(subclass, current_name, members[alias])

    base.__init_subclass__ = classmethod(copy_overrides)
    return cls
