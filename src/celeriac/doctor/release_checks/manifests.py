"""Compares the manifests of two releases, to find the calls of the old one that the new one would refuse."""

import inspect
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from typing import Any, Literal, NamedTuple

from celeriac.app.deployment.manifest import Manifest, Model, Parameter, TaskContract

#: "all": every call that the old release sends would fail. "some": that depends on the call.
#: "older": only calls that the old release accepts but does not send by default would fail.
Reach = Literal["all", "some", "older"]
type Schema = dict[str, Any]
_POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")
_KEEP_ARGUMENTS = (
    "give new parameters and fields a default, and keep accepting the old ones for one more release"
)
_ACCEPT_UNPROTECTED = 'write unprotected = "accept" in [security] for one release'
_KEEP_CONTENT_TYPE = "keep it in accept_content for one more release"


class Difference(NamedTuple):
    """An incompatible change. `task` is None for a setting of the whole app."""

    task: str | None
    reach: Reach
    reason: str
    fix: str


def compare_manifests(old: Manifest, new: Manifest) -> Iterator[Difference]:
    """Yield the incompatible changes to tasks and message settings."""
    by_name = {former: task for task in new.tasks.values() for former in task.former_names} | new.tasks
    for name, before in old.tasks.items():
        for lost in (each for each in (name, *before.former_names) if each not in by_name):
            fix = f'keep the task for one more release, or add former_names = ["{lost}"] to its successor'
            yield Difference(lost, "all" if lost == name else "older", f'there is no task "{lost}"', fix)
        if (after := by_name.get(name)) is not None:
            for reach, reason in _compare_arguments(before, after):
                yield Difference(name, reach, f"{name} {reason}", _KEEP_ARGUMENTS)
            yield from _compare_encoding(name, before, after, new)
    yield from _compare_settings(old, new)


def _compare_encoding(name: str, old: TaskContract, new: TaskContract, app: Manifest) -> Iterator[Difference]:
    if old.is_pickled and not new.is_pickled:
        yield Difference(
            name, "all", f"{name} refuses pickled arguments", "keep pickle = true until no call is left"
        )
    if new.is_encrypted and not (old.is_encrypted or app.accepts_unprotected):
        yield Difference(name, "all", "unencrypted calls are refused", _ACCEPT_UNPROTECTED)


def _compare_settings(old: Manifest, new: Manifest) -> Iterator[Difference]:
    sent = {task.content_type for task in old.tasks.values()}
    for kind in sorted({*old.content_types} - {*new.content_types}):
        reach: Reach = "all" if kind in sent else "older"
        yield Difference(None, reach, f"{kind} is not accepted", _KEEP_CONTENT_TYPE)

    encrypts = any(task.is_encrypted for task in old.tasks.values())
    for key in old.keys:
        if key in new.keys:
            continue
        is_in_use = encrypts and key == old.keys[0]
        if not is_in_use:
            reach = "older"
        elif new.keys:
            reach = "all"
        else:
            # Without any key, the check has probably not been given the deployment's secrets.
            reach = "some"
        yield Difference(None, reach, f'the encryption key "{key}" is missing', "keep it in [security].keys")

    stops_accepting_unprotected = old.accepts_unprotected and not new.accepts_unprotected
    if new.senders and not (old.senders or new.accepts_unprotected):
        yield Difference(None, "all", "unsigned calls are refused", _ACCEPT_UNPROTECTED)
    elif stops_accepting_unprotected and (encrypts or new.senders):
        yield Difference(None, "older", "unprotected calls are refused", _ACCEPT_UNPROTECTED)

    if not new.senders:
        return
    for sender, (key, patterns) in old.senders.items():
        new_key, allowed = new.senders.get(sender, ("", ()))
        loses_tasks = any(_matches(task, patterns) and not _matches(task, allowed) for task in old.tasks)
        if key and (key != new_key or loses_tasks):
            fix = "keep its key and its tasks in [security.senders] for one more release"
            yield Difference(None, "some", f'calls that "{sender}" has signed are refused', fix)


def _matches(task: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(task, pattern) for pattern in patterns)


def _compare_arguments(old: TaskContract, new: TaskContract) -> Iterator[tuple[Reach, str]]:
    if old.parameters is None or new.parameters is None:
        yield "some", "has a signature that cannot be inspected"
        return
    if old.is_batched and not new.is_batched:
        yield "some", "no longer takes batches"
    if old.parameters != new.parameters:
        signature = _to_signature(new.parameters)
        refusals = [binding_error(signature, *call) for call in _possible_calls(old.parameters)]
        if reason := next(filter(None, refusals), None):
            yield "all" if all(refusals) else "some", f"does not take the old arguments ({reason})"
            return
        for before, after in zip(_positional(old.parameters), _positional(new.parameters), strict=False):
            if before != after and before in signature.parameters:
                yield "some", f"would receive a positional {before} as {after}"
                return
    previous = {each.name: each for each in old.parameters}
    for each in new.parameters:
        if (was := previous.get(each.name)) is None:
            continue
        if each.model is None and was.model is not None:
            yield "some", f"would receive {each.name} as a dict, and no longer as a model"
        elif each.model is not None:
            for reach, reason in _compare_models(was.model, each.model, each.name):
                yield reach if was.is_required else "some", f"validates {each.name} differently ({reason})"


def binding_error(signature: inspect.Signature, args: Sequence[Any], kwargs: dict[str, Any]) -> str | None:
    """Return why a signature does not take these arguments, or None if it does."""
    try:
        signature.bind(*args, **kwargs)
    except TypeError as error:
        return str(error)
    return None


def _positional(parameters: Sequence[Parameter]) -> list[str]:
    return [each.name for each in parameters if each.kind in _POSITIONAL]


def _to_signature(parameters: Sequence[Parameter]) -> inspect.Signature:
    return inspect.Signature(
        [
            inspect.Parameter(
                each.name,
                getattr(inspect.Parameter, each.kind),
                default=inspect.Parameter.empty if each.is_required or each.kind.startswith("VAR_") else None,
            )
            for each in parameters
        ]
    )


def _possible_calls(parameters: Sequence[Parameter]) -> Iterator[tuple[list[None], dict[str, None]]]:
    """Yield the shortest and the longest valid call for each number of positional arguments."""
    signature, positional = _to_signature(parameters), _positional(parameters)
    for count in (*range(len(positional) + 2), len(positional) + 100):
        named = [
            each for each in parameters if "KEYWORD" in each.kind and each.name not in positional[:count]
        ]
        for chosen in ([each for each in named if each.is_required], named):
            call = [None] * count, dict.fromkeys(each.name for each in chosen)
            if not binding_error(signature, *call):
                yield call


def _compare_models(old: Model | None, new: Model, path: str) -> Iterator[tuple[Reach, str]]:
    if old is None:
        yield "some", "it had no model"
    elif old.schema is None or new.schema is None:
        yield "some", "its model has no JSON Schema to compare"
    elif narrowings := list(
        _SchemaComparison(old.schema, new.schema).narrowings(old.schema, new.schema, path)
    ):
        yield min(narrowings, key=lambda each: each[0] != "all")
    elif set(new.validators) - set(old.validators):
        yield "some", "a validator is new or has changed"


class _SchemaComparison:
    """Finds where one JSON Schema may reject what another accepts. Any change that it cannot judge counts."""

    def __init__(self, old: Schema, new: Schema) -> None:
        self._definitions = old.get("$defs", {}), new.get("$defs", {})
        self._in_progress: set[tuple[int, int]] = set()

    def narrowings(self, old: Schema, new: Schema, path: str) -> list[tuple[Reach, str]]:
        old, new = (
            definitions.get(schema.get("$ref", "").rpartition("/")[2], schema)
            for schema, definitions in zip((old, new), self._definitions, strict=True)
        )
        if (pair := (id(old), id(new))) in self._in_progress:  # The model is recursive.
            return []
        self._in_progress.add(pair)
        is_union = not {"anyOf", "oneOf"}.isdisjoint({*old, *new})
        found = list((self._of_unions if is_union else self._of_keywords)(old, new, path))
        self._in_progress.remove(pair)
        return found

    def _of_unions(self, old: Schema, new: Schema, path: str) -> Iterator[tuple[Reach, str]]:
        before, after = (schema.get("anyOf") or schema.get("oneOf") or [schema] for schema in (old, new))
        for member in before:
            if all(found := [self.narrowings(member, other, path) for other in after]):
                yield "some", found[0][0][1]

    def _of_keywords(self, old: Schema, new: Schema, path: str) -> Iterator[tuple[Reach, str]]:
        fields, required = old.get("properties", {}), old.get("required", ())
        for name in new.get("required", ()):
            if name not in required:
                yield "some" if name in fields else "all", f"{path}.{name} is required"
        for name, field in fields.items():
            if name in new.get("properties", ()):
                for reach, reason in self.narrowings(field, new["properties"][name], f"{path}.{name}"):
                    yield reach if name in required else "some", reason
            elif new.get("additionalProperties") is False:
                yield "all" if name in required else "some", f"{path}.{name} is forbidden"
            elif not new.get("additionalProperties") and new.get("properties", {}).keys() - fields.keys():
                yield "some", f"{path}.{name} seems to be renamed, and its value would be ignored"
        for keyword in sorted(new.keys() - {"properties", "required", "$defs"}):
            before, after = old.get(keyword), new[keyword]
            if (
                isinstance(before, dict)
                and isinstance(after, dict)
                and keyword in ("items", "additionalProperties")
            ):
                yield from (("some", reason) for _, reason in self.narrowings(before, after, f"{path}[]"))
            elif not self._is_as_wide(keyword, before, after):
                yield "some", f"the {keyword} of {path} has changed"

    def _is_as_wide(self, keyword: str, old: Any, new: Any) -> bool:
        if isinstance(old, int | float) and keyword.startswith(
            ("min", "exclusiveMin", "max", "exclusiveMax")
        ):
            return bool(new <= old if "min" in keyword.lower() else new >= old)
        if keyword == "enum" and old is not None:
            return all(value in new for value in old)
        if "$ref" in repr(new) and self._definitions[0] != self._definitions[1]:
            return False
        return bool(old == new) or (old, new) == ("integer", "number")
