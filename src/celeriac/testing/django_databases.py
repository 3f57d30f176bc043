"""Gives a task the Django databases of its test, although it runs in another thread or process."""

import os
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager
from typing import Any
from unittest.mock import patch

import msgspec
lazy from asgiref.sync import AsyncToSync
lazy from django.conf import settings
lazy from django.core import mail
lazy from django.db import connections
lazy from django.db.backends.base.base import BaseDatabaseWrapper
lazy from django.test.utils import setup_test_environment

from celeriac.errors import TestingError
from celeriac.lazy_names import loaded_names
from celeriac.plan.reading import DJANGO_SETTINGS_VARIABLE
from celeriac.tasks.coroutines import AROUND
from celeriac.tasks.event_loops import outside_event_loop

__dir__ = loaded_names(globals())

#: The settings that locate a database.
_LOCATION = ("ENGINE", "NAME", "HOST", "PORT", "USER", "PASSWORD")


class DjangoTest(msgspec.Struct, frozen=True, kw_only=True):
    """What a worker process must know of a Django test.

    Attributes:
        databases: The location of each alias in the test's process.
        has_test_environment: Whether a runner has replaced the mail backend, and creates the test databases.
    """

    settings_module: str | None
    databases: dict[str, dict[str, str]]
    has_test_environment: bool


def is_django_configured() -> bool:
    """Return whether this process uses Django, without importing it."""
    return "django.db" in sys.modules and bool(sys.modules["django.conf"].settings.configured)


def describe_django_test() -> DjangoTest | None:
    """Return the state of Django in this process, or None if it is not in use."""
    if not is_django_configured():
        return None
    return DjangoTest(
        settings_module=settings.SETTINGS_MODULE or os.environ.get(DJANGO_SETTINGS_VARIABLE),
        databases={alias: _location_of(connections[alias].settings_dict) for alias in connections},
        has_test_environment=hasattr(mail, "outbox"),
    )


@contextmanager
def joining_django_test(test: DjangoTest | None) -> Iterator[None]:
    """Make a worker process use the test's databases. A query fails if its alias has none that can be shared."""
    if test is None or test.settings_module is None:
        yield
        return
    os.environ[DJANGO_SETTINGS_VARIABLE] = test.settings_module
    refusals = {}
    for alias, own in connections.settings.items():
        location = test.databases.get(alias, _location_of(own))
        if refusal := _find_refusal(alias, own, location, test):
            refusals[alias] = refusal
        own.update(location)
    if test.has_test_environment:
        setup_test_environment()
    connect = BaseDatabaseWrapper.connect

    def connect_unless_refused(connection: Any) -> None:
        if connection.alias in refusals:
            raise refusals[connection.alias]
        connect(connection)

    with patch.object(BaseDatabaseWrapper, "connect", connect_unless_refused):
        yield


def _find_refusal(
    alias: str, own: dict[str, Any], location: dict[str, str], test: DjangoTest
) -> TestingError | None:
    name = location["NAME"]
    if name == ":memory:" or "mode=memory" in name:
        return TestingError(
            "TEST-700",
            f'the worker process cannot open the test database "{alias}", which is in the memory of the test.',
            at=f'settings.DATABASES["{alias}"]',
            fix='add "TEST": {"NAME": BASE_DIR / "test.sqlite3"}',
        )
    is_meant_for_tests = str(own["TEST"]["NAME"]) == name
    if test.has_test_environment and location == _location_of(own) and not is_meant_for_tests:
        return TestingError(
            "TEST-701",
            f'the test has no database "{alias}", and the worker process must not use the real one.',
            at=f'settings.DATABASES["{alias}"]',
            fix="use TransactionTestCase or pytest-django's transactional_db, with this alias among its databases",
        )
    return None


def _location_of(settings: dict[str, object]) -> dict[str, str]:
    return {key: str(settings.get(key) or "") for key in _LOCATION}


@contextmanager
def sharing_connections_with_async_tasks() -> Iterator[None]:
    """Let `async def` tasks use the connections, and so the transactions, of the thread that runs them."""
    if _using_callers_connections in AROUND:
        yield
        return
    AROUND.append(_using_callers_connections)
    try:
        yield
    finally:
        AROUND.remove(_using_callers_connections)


@asynccontextmanager
async def _using_callers_connections() -> AsyncIterator[None]:
    """Django's async ORM queries in a thread of asgiref's, which would open connections of its own."""
    if not _needs_callers_connections():
        yield
        return
    with outside_event_loop():
        shared = connections.all()

    def adopt_connections() -> None:
        for connection in shared:
            connections[connection.alias] = connection

    with ExitStack() as stack:
        for connection in shared:
            connection.inc_thread_sharing()
            stack.callback(connection.dec_thread_sharing)
        executor = stack.enter_context(ThreadPoolExecutor(1, "celeriac-test-queries", adopt_connections))
        stack.callback(
            setattr, AsyncToSync.executors, "current", getattr(AsyncToSync.executors, "current", None)
        )
        AsyncToSync.executors.current = executor
        yield


def _needs_callers_connections() -> bool:
    if not is_django_configured():
        return False
    # An async test sends its queries to the thread that has the test's connections, which cannot wait for itself.
    executor = getattr(AsyncToSync.executors, "current", None)
    if getattr(executor, "_work_thread", None) is threading.current_thread():
        return True
    with outside_event_loop():
        return bool(open_atomic_blocks())


def open_atomic_blocks() -> list[Any]:
    """Return the atomic blocks that are open in this thread."""
    if not is_django_configured():
        return []
    connections = sys.modules["django.db"].connections.all(initialized_only=True)
    return [block for connection in connections for block in connection.atomic_blocks]
