"""Record the digests of the methods of Celery, kombu, billiard and py-amqp that Celeriac overrides.

Run this after adding an override, or after reading the methods that `make newest` has listed as changed.
"""

import json
import pkgutil
import sys
from collections.abc import Iterator
from importlib import import_module
from importlib.metadata import version
from pathlib import Path

import celeriac
from celeriac.fast_paths.source_digests import source_digest

RECORD = Path(__file__).resolve().parents[1] / "tests/unit/internals/overridden_methods.json"
LIBRARIES = ("amqp", "billiard", "celery", "kombu")
#: Importing these runs a program, or needs Alembic or a configured Django project.
_NOT_IMPORTED = ("celeriac.__main__", "celeriac.integrations.django.", "celeriac.records.migrations.")


def find_overrides() -> dict[str, set[str]]:
    """Return each overridden method as "module:Class.method", with the classes that override it."""
    for module in pkgutil.walk_packages(celeriac.__path__, "celeriac."):
        if not module.name.startswith(_NOT_IMPORTED):
            import_module(module.name)
    from celeriac.executors.processes import consumer_classes  # noqa: PLC0415
    from celeriac.worker.consumer import Consumer  # noqa: PLC0415

    # A worker derives these from the application's consumer class.
    consumer_classes.build_parent_consumer_class(Consumer)
    consumer_classes.build_slot_consumer_class(Consumer)
    overrides: dict[str, set[str]] = {}
    for subclass in set(_subclasses(object)):
        ours = [base for base in subclass.__mro__ if _package(base) == "celeriac"]
        theirs = [base for base in subclass.__mro__ if _package(base) in LIBRARIES]
        for own in ours:
            for name in vars(own):
                # A method that calls `super()` depends on the later definitions too.
                for base in (base for base in theirs if name in vars(base)):
                    method = f"{base.__module__}:{base.__qualname__}.{name}"
                    overrides.setdefault(method, set()).add(f"{own.__module__}:{own.__name__}")
    return {method: classes for method, classes in overrides.items() if source_digest(method)}


def _subclasses(base: type) -> Iterator[type]:
    for subclass in type.__subclasses__(base):
        if _package(subclass) == "celeriac":
            yield subclass
        yield from _subclasses(subclass)


def _package(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def describe_installed_libraries() -> dict[str, object]:
    """Return what the record would contain now."""
    methods = {method: source_digest(method) for method in sorted(find_overrides())}
    return {"versions": {library: version(library) for library in LIBRARIES}, "methods": methods}


if __name__ == "__main__":
    text = json.dumps(describe_installed_libraries(), indent=1) + "\n"
    if "--print" in sys.argv:
        sys.stdout.write(text)
    else:
        RECORD.write_text(text)
