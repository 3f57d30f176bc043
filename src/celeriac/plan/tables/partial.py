"""Tables that remember which of their settings were written, so that the others can be inherited."""

from functools import partial
from typing import Any, ClassVar, Self

import msgspec


class _PartialTableType(msgspec.StructMeta):
    def __call__(cls: Any, *args: Any, **settings: Any) -> Any:  # noqa: N805 - this is a metaclass
        values = {
            name: None if value is False and cls.can_switch_off(name) else value
            for name, value in settings.items()
        }
        table = msgspec.StructMeta.__call__(cls, *args, **values)
        vars(table)["_written"] = settings
        return table


class PartialTable(msgspec.Struct, frozen=True, dict=True, metaclass=_PartialTableType):
    """A table that tells a setting that is omitted from one that is written with its default value."""

    #: Whether a setting that is written as None is inherited, like one that is omitted.
    _inherits_none: ClassVar[bool] = True

    @classmethod
    def can_switch_off(cls, name: str) -> bool:
        """Return whether a setting accepts False, which prevents it from being inherited. It then reads as None."""
        return False

    def __copy__(self) -> Self:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return partial(type(self), **written_settings(self)), ()


def written_settings(table: PartialTable) -> dict[str, Any]:
    """Return the settings that a table does not inherit, with False for one that it switches off."""
    # msgspec does not call the class when it decodes or replaces a struct.
    settings = vars(table)["_written"] if "_written" in vars(table) else msgspec.structs.asdict(table)
    return {name: value for name, value in settings.items() if value is not None or not table._inherits_none}
