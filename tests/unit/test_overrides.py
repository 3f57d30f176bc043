"""Every override accepts all the arguments of the Celery, kombu or Django method that it replaces."""

import importlib
import inspect
import pkgutil
import subprocess
import sys
from annotationlib import Format
from collections.abc import Iterator
from inspect import Parameter
from typing import Any

import pytest

import celeriac

THEIRS = ("amqp", "billiard", "botocore", "celery", "django", "flower", "kombu", "logging", "redis")
#: their constructors are called by us alone, or only by keywords
BUILT_BY_US = {
    "SteadyQoS",
    "Consumer",
    "DeliveringProducer",
    "LoggedStream",
    "SupervisorLogHandler",
    "PlannedSchedule",
    "PostgresBackend",
    "Producers",
    "Publisher",
    "PublishRelay",
    "RetryingProducer",
    "_EntrySender",
    "NonBlockingPassiveDeclare",
    "MultiprocessRotatingFileHandler",
    "SharedTokenBucket",
    "InlineSlotPool",
    "SlotTimer",
    "SlotWorker",
    "_UnprintedRecordFilter",
    "SQLiteBackend",
    "SqlBackend",
}
BY_PLACE = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


def narrower(own: Any, theirs: Any) -> str | None:
    """Say how `own` takes less than `theirs`; None if it does not. Names of what must be given may differ."""
    signatures = (inspect.signature(each, annotation_format=Format.FORWARDREF) for each in (own, theirs))
    mine, other = (list(signature.parameters.values()) for signature in signatures)
    kinds = {each.kind for each in mine}
    placed, others_placed = ([each for each in some if each.kind in BY_PLACE] for some in (mine, other))
    if any(each.kind is Parameter.VAR_POSITIONAL for each in other):
        return None  # it says nothing of what it takes
    if len(others_placed) > len(placed) and Parameter.VAR_POSITIONAL not in kinds:
        return f"takes {len(placed)} by their place, not {len(others_placed)}"
    for one, another in zip(placed, others_placed, strict=False):
        if one.default is Parameter.empty and another.default is not Parameter.empty:
            return f"{one.name} must be given"
    if Parameter.VAR_KEYWORD in kinds:
        return None
    names = {each.name for each in mine}
    missing = [
        each.name
        for each in other
        if (each.default is not Parameter.empty or each.kind is Parameter.KEYWORD_ONLY)
        and each.name not in names
    ]
    if any(each.kind is Parameter.VAR_KEYWORD for each in other):
        missing.append("**")
    return f"does not take {', '.join(missing)}" if missing else None


def overrides() -> Iterator[tuple[str, Any, Any]]:
    """Give each method of ours that stands in the place of one of theirs, and that one."""
    for module in pkgutil.walk_packages(celeriac.__path__, "celeriac."):
        if module.name.endswith("__main__") or ".migrations" in module.name or ".templates" in module.name:
            continue
        for kind in list(vars(importlib.import_module(module.name)).values()):
            if not inspect.isclass(kind) or kind.__module__ != module.name:
                continue
            for name, method in vars(kind).items():
                own = getattr(method, "__func__", method)
                if not inspect.isfunction(own) or (name == "__init__" and kind.__name__ in BUILT_BY_US):
                    continue
                base = next((each for each in kind.__mro__[1:] if name in vars(each)), None)
                theirs = base and getattr(vars(base)[name], "__func__", vars(base)[name])
                if base and base.__module__.partition(".")[0] in THEIRS and inspect.isfunction(theirs):
                    yield f"{kind.__module__}.{kind.__name__}.{name}", own, theirs


def main() -> None:
    """Print what is narrower, and how many were looked at. A process of its own, for Django is set up once in each."""
    import django
    from django.conf import settings

    apps = ["admin", "auth", "contenttypes", "sessions", "messages"]
    settings.configure(
        INSTALLED_APPS=[*(f"django.contrib.{app}" for app in apps), "celeriac.integrations.django"]
    )
    django.setup()
    found = [(name, narrower(own, theirs)) for name, own, theirs in overrides()]
    print(*(f"{name} {why}" for name, why in found if why), sep="\n")
    print(len(found) > 100)


@pytest.mark.slow
def test_no_override_accepts_fewer_arguments_than_its_base_method() -> None:
    said = subprocess.run([sys.executable, __file__], capture_output=True, text=True, check=False)
    assert said.stdout.split("\n") == ["", "True", ""], said.stdout + said.stderr[-2000:]


if __name__ == "__main__":
    main()
