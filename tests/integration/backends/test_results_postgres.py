"""The PostgreSQL result backend with real workers, and during server failures."""

import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import psutil
import psycopg
import pytest
from celery import Celery, chord, group
from celery.exceptions import TimeoutError  # noqa: A004

from celeriac.app import create_app
from celeriac.backends import BACKENDS, postgres_database
from celeriac.errors import ResultsUnavailable
from celeriac.plan import read_plan
from servers.postgres_server import PostgresServer
from servers.redis_server import free_port

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
results = "{results}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = {concurrency}

[tasks."shop.die_once"]
results = {{ expires = "10m", compression = "gzip" }}
"""

TASKS = """\
import os
import signal
from pathlib import Path

from celery import shared_task


@shared_task(name="shop.add")
def add(x, y):
    return x + y


@shared_task(name="shop.total")
def total(parts):
    return sum(parts)


@shared_task(name="shop.die_once")
def die_once(value):
    flag = Path(f"died-{value}")
    if not flag.exists():
        flag.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return value
"""


@pytest.fixture
def place(postgres_server: PostgresServer) -> str:
    return postgres_server.new_database()


@pytest.fixture
def app(place: str) -> Iterator[Celery]:
    made = Celery("t", broker="memory://", backend=place, set_as_current=False)
    made.loader.override_backends = BACKENDS
    yield made
    made.close()


@pytest.mark.parametrize(("executor", "concurrency"), [("prefork", 2), ("threads", 4)])
@pytest.mark.full
def test_values_groups_and_chords_round_trip(
    executor: str, concurrency: int, place: str, project: Callable[..., Any]
) -> None:
    plan = PLAN.format(results=place, executor=executor, concurrency=concurrency)
    shop = project(plan=plan, tasks=TASKS)
    shop.start_celeriac("worker", "web")
    app = create_app(read_plan(shop.folder / "celeriac.toml"))
    app.conf.include = []
    add = [app.signature("shop.add", (n, n)) for n in range(40)]
    total = app.signature("shop.total")
    assert add[3].delay().get(timeout=60) == 6
    assert group(add, app=app)().get(timeout=60) == [2 * n for n in range(40)]
    assert chord(add, total, app=app)().get(timeout=60) == 2 * sum(range(40))
    if executor == "prefork":
        deadly = [app.signature("shop.die_once", (n,)) for n in range(2)]
        assert chord(deadly, total, app=app)().get(timeout=60) == 1
    app.close()


def test_waiter_is_notified_without_polling(app: Celery, place: str, time_budget) -> None:
    app.backend.store_result("before", 1, "SUCCESS")
    waited: list[float] = []

    def wait() -> None:
        app.AsyncResult("late").get(timeout=60)
        waited.append(time.monotonic())

    thread = threading.Thread(target=wait)
    thread.start()
    with psycopg.connect(place, autocommit=True) as connection:
        count = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN%'"
        deadline = time.monotonic() + 60
        while connection.execute(count).fetchone() == (0,):
            assert time.monotonic() < deadline
    stored_after = []
    for _ in range(2):  # The waiter's first read can coincide with the write.
        app.backend.store_result("late", 1, "SUCCESS")
        stored_after.append(time.monotonic())
    thread.join()
    time_budget(waited[0] - stored_after[0], 0.5)  # The polling interval.


def test_results_are_announced_after_their_commit_and_only_to_listeners(app: Celery, place: str) -> None:
    with psycopg.connect(place, autocommit=True) as connection:
        connection.execute(f"LISTEN {postgres_database.CHANNEL}")
        app.backend.store_result("unheard", 1, "SUCCESS")
        connection.execute(f"SELECT pg_advisory_lock_shared({postgres_database.LISTENER_LOCK})")
        app.backend.store_result("heard", 1, "SUCCESS")
        (notification,) = connection.notifies(timeout=60, stop_after=1)
        assert notification.payload == postgres_database.hash_task_id_for_notification("heard")
        (statement,) = connection.execute(
            "SELECT query FROM pg_stat_activity WHERE pid = %s", [notification.pid]
        ).fetchone()
    assert statement.startswith("SELECT pg_notify")


def test_waiter_gets_its_result_after_all_connections_are_terminated(
    app: Celery, place: str, postgres_server: PostgresServer
) -> None:
    app.backend.store_result("before", 1, "SUCCESS")
    outcome: list[Any] = []
    thread = threading.Thread(target=lambda: outcome.append(app.AsyncResult("late").get(timeout=60)))
    thread.start()
    name = place.rpartition("/")[2]
    with psycopg.connect(postgres_server.url, autocommit=True) as connection:
        end = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE datname = %s"
        deadline = time.monotonic() + 60
        while connection.execute(end, (name,)).fetchone() == (0,):
            assert time.monotonic() < deadline
    app.backend.store_result("late", "told", "SUCCESS")
    thread.join(60)
    assert outcome == ["told"]


def test_read_from_a_frozen_server_times_out(
    app: Celery, postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch, time_budget
) -> None:
    app.conf.result_backend_max_retries = 0
    app.backend.store_result("t", 1, "SUCCESS")
    monkeypatch.setattr(postgres_database, "_LIMITS", postgres_database._LIMITS._replace(reply_timeout_s=1.0))
    postmaster = psutil.Process(postgres_server.pid)
    family = [postmaster, *postmaster.children()]
    try:
        _signal_all(family, signal.SIGSTOP)
        began = time.monotonic()
        with pytest.raises(ResultsUnavailable, match=r"RESULT-033 .* no answer within"):
            app.backend._read_result_payload("t")
        time_budget(time.monotonic() - began, 10)
    finally:
        _signal_all(family, signal.SIGCONT)
    monkeypatch.undo()
    assert app.backend.get_task_meta("t", cache=False)["result"] == 1


def _signal_all(processes: list[psutil.Process], number: int) -> None:
    for process in processes:
        # A backend exits when its client disconnects.
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def test_ids_with_characters_that_postgresql_rejects_are_stored(app: Celery) -> None:
    for task_id in ("nul\x00inside", "half\ud800a pair", "ünïcode", "a b,c'\"\\"):
        app.backend.store_result(task_id, 1, "SUCCESS")
        assert app.AsyncResult(task_id).get(timeout=60) == 1
    with pytest.raises(TimeoutError):
        app.AsyncResult("nul\x00outside").get(timeout=0.1)


@pytest.mark.full
def test_concurrent_writers_store_one_result_for_each_task(place: str) -> None:
    script = (
        "import sys; from celery import Celery; from celeriac.backends import BACKENDS\n"
        "from celeriac.backends.buffer import BUFFER\n"
        "app = Celery('w', backend=sys.argv[1]); app.loader.override_backends = BACKENDS\n"
        "BUFFER.begin()\n"
        "for n in range(300): app.backend.store_result(f't{n * 7 % 300}', sys.argv[2], 'SUCCESS')\n"
        "BUFFER.end()\n"
    )
    writers = [subprocess.Popen([sys.executable, "-c", script, place, str(n)]) for n in range(4)]
    assert [writer.wait(60) for writer in writers] == [0] * 4
    with psycopg.connect(place) as connection:
        found = connection.execute(
            "SELECT state, count(*) FROM celeriac.celeriac_results GROUP BY state"
        ).fetchall()
    assert found == [("SUCCESS", 300)]


def test_unavailable_server_is_a_coded_error() -> None:
    app = Celery("t", backend=f"postgresql://shop:secret@127.0.0.1:{free_port()}/shop", set_as_current=False)
    app.loader.override_backends = BACKENDS
    app.conf.update(result_backend_always_retry=False)
    with pytest.raises(ResultsUnavailable) as refused:
        app.backend.store_result("t", 1, "SUCCESS")
    assert refused.value.code == "RESULT-033"
    assert "secret" not in str(refused.value)
