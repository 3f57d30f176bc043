"""Calls the signature that a loop's body has returned. It is stored, so that the body does not run after the wait."""

from collections import UserList
from types import GeneratorType

from celery.canvas import Signature
from msgspec.structs import replace

from celeriac.steps.arguments import misuse
from celeriac.steps.runs.run import ResumableRun
from celeriac.steps.runs.scopes import Mode, Scope
lazy from celeriac.steps.children.calls import acall, call

#: The name of the call inside the item.
_NAME = "returned call"
#: Follows the call's name in the name of the entry that stores the signature.
_SIGNATURE = "\tsignature"


def refuse_several_signatures(loop: str, result: object) -> None:
    """Raise `StepError` if a body has returned signatures without a group, or an iterator whose work has not run."""
    has_signatures = isinstance(result, list | tuple) and any(isinstance(it, Signature) for it in result)
    if has_signatures or isinstance(result, GeneratorType | map):
        raise misuse(
            loop,
            f"its body has returned a {type(result).__name__}, whose items the loop would not run",
            "return group(…) to call several signatures, and otherwise None",
        )


async def call_signature(mode: Mode, signature: Signature, name: str = _NAME) -> object:
    """Call a signature in this mode, and return its result."""
    if mode.is_async:
        return await acall(name, signature)
    return call(name, signature)


class ReturnedCall:
    """The call of the current item of a loop."""

    def __init__(self, steps: ResumableRun, item: Scope) -> None:
        self._steps, self._item = steps, item
        self._entry_name = steps.names.full_name(_NAME) + _SIGNATURE

    @property
    def is_stored(self) -> bool:
        """Whether the body has already returned a signature."""
        return self._steps.journal.find(self._entry_name) is not None

    def note(self, signature: Signature) -> None:
        """Record the signature. The call stores it before it sends anything."""
        steps = self._steps
        value = steps.codec.encode([self._choose_name(), _as_plain_data(signature)], self._entry_name)
        steps.journal.note(replace(steps.new_entry(self._entry_name, "step"), value=value))

    def _choose_name(self) -> str:
        """Return the name under which a body that used `call` itself has already sent the item's tasks, if it has."""
        journal, item = self._steps.journal, self._item
        for entry in journal.open_entries():
            is_own = entry.within[-1:] == ((item.name, item.item),)
            if is_own and entry.call and not entry.is_failure and entry.name in journal.unreached:
                return entry.name.removeprefix(item.prefix)
        return _NAME

    async def perform(self, mode: Mode) -> object:
        """Call the stored signature, and return its result."""
        steps = self._steps
        entry = steps.journal.find(self._entry_name)
        assert entry is not None and entry.value is not None
        name, fields = steps.codec.decode(entry.value, entry.name)
        self._item.has_step = True
        self._item.body = None  # It does not run again.
        return await call_signature(mode, steps.session.run.task.app.signature(fields), name)


def _as_plain_data(value: object) -> object:
    """Replace the lazy lists in which a group keeps the members that a generator has yielded."""
    if isinstance(value, Signature):
        fields: dict[str, object] = dict(value)
        if value.subtask_type:
            fields["kwargs"] = {name: _as_plain_data(part) for name, part in value.kwargs.items()}
        return fields
    if isinstance(value, UserList | list | tuple):
        return list(map(_as_plain_data, value))
    return value
