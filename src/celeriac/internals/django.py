"""Django's open transactions. Only a private attribute tells those of the application from that of a `TestCase`."""

from typing import Any

lazy from django.conf import settings
lazy from django.db import connections

from celeriac.lazy_names import loaded_names

__dir__ = loaded_names(globals())


def aliases_in_transaction() -> list[str]:
    """Return the databases on which this thread has an atomic block open. Those of a `TestCase` do not count."""
    return [
        connection.alias
        for connection in _open_connections()
        if not all(map(_is_of_test, connection.atomic_blocks))
    ]


def is_in_test_transaction() -> bool:
    """Return whether a `TestCase` has opened a transaction, which never commits."""
    return any(_is_of_test(block) for connection in _open_connections() for block in connection.atomic_blocks)


def _open_connections() -> list[Any]:
    return list(connections.all(initialized_only=True)) if settings.configured else []


def _is_of_test(block: object) -> bool:
    return bool(getattr(block, "_from_testcase", False))
