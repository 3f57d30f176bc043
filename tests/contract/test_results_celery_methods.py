"""The public methods of Celery's backends, which applications call directly, on each of Celeriac's backends."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from inspect import getmembers, isfunction
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend

from celeriac.backends import BACKENDS
from support.messages import take_all
from support.waiting import eventually


@pytest.fixture(scope="module", params=["sqlite", "redis", "postgres"])
def url(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> str:
    if request.param == "redis":
        return str(request.getfixturevalue("redis_server").database(1))
    if request.param == "postgres":
        return str(request.getfixturevalue("postgres_server").new_database())
    return f"sqlite:///{tmp_path_factory.mktemp('results') / 'results.db'}"


@pytest.fixture
def app(url: str) -> Celery:
    made = Celery("methods", broker="memory://", backend=url, set_as_current=False)
    made.loader.override_backends = BACKENDS
    made.conf.task_default_queue = f"methods-{uuid4()}"
    return made


@pytest.fixture
def backend(app: Celery) -> Any:
    return app.backend


@pytest.fixture
def name() -> str:
    return str(uuid4())


def test_backend_has_every_public_method_of_a_key_value_backend(backend):
    methods = {name for name, _ in getmembers(KeyValueStoreBackend, isfunction) if not name.startswith("_")}
    # The first is a helper, and Celery's own Redis backend lacks the second.
    assert {name for name in methods if not hasattr(backend, name)} <= {"key_t", "wait_for"}


@pytest.mark.parametrize("expires", [timedelta(days=1), 3600, 3600.5, None, 0])
def test_values_are_stored_with_any_expiry_setting(app, name, expires):
    app.conf.result_expires = expires
    app.backend.set(key=name, value="café")
    app.backend.set(f"{name}\0".encode(), b"\xff")
    assert app.backend.mget([name.encode(), f"{name}\0", "missing"]) == ["café".encode(), b"\xff", None]
    app.backend.delete(name)
    assert app.backend.get(name) is None


def test_values_expire(app, name):
    app.conf.result_expires = 0.2
    backend = app.backend
    backend.set("default", 1)
    assert backend.incr(name) == 1
    assert backend.expire(name, 0.2)
    eventually(lambda: backend.mget(["default", name]) == [None, None])
    assert not backend.expire(name, 60)
    assert backend.incr(name) == 1


def test_whole_seconds_stay_an_integer_and_the_constructor_can_override_them(app, backend, url):
    assert type(backend.expires) is int
    assert type(backend)(app=app, url=url, expires=60).expires == 60


def test_concurrent_increments_each_get_their_own_number(app, name):
    with ThreadPoolExecutor(4) as threads:
        counts = threads.map(lambda _: app.backend.incr(name), range(40))
    assert sorted(counts) == list(range(1, 41))


def test_key_of_a_task_refers_to_its_result(app, backend, name):
    key = backend.get_key_for_task(name)
    backend.mark_as_done(name, 1)
    meta = backend.decode_result(backend.get(key))
    backend.set(key, backend.encode({**meta, "result": 2}))
    assert app.AsyncResult(name).get(timeout=60) == 2
    assert backend.expire(key, 60)
    backend.delete(key)
    assert backend.get_task_meta(name, cache=False)["status"] == "PENDING"


def test_group_methods(app, backend, name):
    saved = app.GroupResult(name, [app.AsyncResult("member")])
    backend.save_group(name, saved)
    assert backend.get(backend.get_key_for_group(name)) is not None
    backend.reload_group_result(name)
    assert backend.get_group_meta(name)["result"] == backend.restore_group(name) == saved
    backend.delete_group(name)
    assert backend.restore_group(name, cache=False) is None


def test_state_methods(app, backend, name):
    backend.mark_as_started(name, pid=7)
    assert (backend.get_status(name), backend.get_result(name)) == ("STARTED", {"pid": 7})
    backend.mark_as_retry(name, ValueError("later"), "retry trace", Context(id=name))
    assert (backend.get_state(name), backend.get_traceback(name)) == ("RETRY", "retry trace")
    try:
        {}.pop(name)
    except KeyError:
        backend.fail_from_current_stack(name)
    assert isinstance(backend.wait_for_pending(app.AsyncResult(name), timeout=60, propagate=False), KeyError)
    backend.mark_as_done(name, 3)
    backend.reload_task_result(name)
    assert dict(backend.get_many([name], timeout=60))[name]["result"] == 3
    assert not backend.get_children(name)
    backend.forget(name)
    backend.mark_as_revoked(name, "no")
    assert backend.get_state(name) == "REVOKED"


def test_chord_and_maintenance_methods(app, backend, name):
    backend.ensure_chords_allowed()
    body = app.signature("total", task_id=name)
    backend.fallback_chord_unlock(app.GroupResult("header", [app.AsyncResult("part")]), body, countdown=None)
    assert [message.headers["task"] for message in take_all(app)] == ["celery.chord_unlock"]

    @app.task(name="total", shared=False)
    def total(parts): ...

    try:
        {}.pop(name)
    except KeyError as error:
        backend.chord_error_from_stack(body, error)
    backend.cleanup()
    backend.process_cleanup()
    assert backend.get_state(name) == "FAILURE"
    assert backend.as_uri(include_password=True) == backend.url
