"""Batches with real workers, on each kind of broker."""

import json
import signal
import sys
from collections import Counter
from contextlib import closing, contextmanager
from itertools import chain

import pytest
from celery import Celery

from celeriac import adopt, send_many
from support.project import Project

pytestmark = pytest.mark.typical

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "{results}"
coordination = "{coordination}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 1

[tasks."shop.save"]
batch = {{ size = 5, wait = "1h" }}

[tasks."shop.flush"]
batch = {{ size = 5, wait = "1s" }}

[tasks."shop.index"]
batch = {{ size = 3, wait = "1h" }}
retry = {{ limit = 1, backoff = "0s" }}
"""

TASKS = """\
import json, os, time
from celery import shared_task

def note(what, rows):
    with open("runs", "ab", buffering=0) as runs:
        runs.write((json.dumps([what, rows]) + "\\n").encode())

@shared_task(name="shop.save")
def save(rows):
    note("+", rows)
    while "stay" in rows and not os.path.exists("go"):
        time.sleep(0.02)
    note("-", rows)
    return len(rows)

@shared_task(name="shop.flush")
def flush(rows):
    note("-", rows)
    return len(rows)


@shared_task(name="shop.index")
def index(rows):
    note("+", rows)
    if not os.path.exists("mended"):
        raise ValueError(f"{len(rows)} rows")
    return len(rows)
"""


#: For tests that share a worker. The contract tests cover the differences between the stores.
on_one_broker = pytest.mark.full(except_for=["rabbitmq"])


@pytest.fixture(scope="module")
def shared_shop(tmp_path_factory, shared_stores):
    shop = Project(
        tmp_path_factory.mktemp("shop"), plan=PLAN.format(**shared_stores), tasks=TASKS, environ={}
    )
    with closing(shop):
        shop.start_celeriac("worker", "web").wait_for_log("ready.")
        yield shop


@pytest.fixture
def shop(shared_shop: Project) -> Project:
    """A project with a running worker. A test must not leave a partial batch behind."""
    (shared_shop.folder / "runs").unlink(missing_ok=True)
    return shared_shop


@pytest.fixture
def app(shop: Project):
    with client_app(shop) as app:
        yield app


@pytest.fixture
def own_shop(project, stores: dict[str, str]):
    """A project without a worker, and its app."""
    shop = project(plan=PLAN.format(**stores), tasks=TASKS)
    with client_app(shop) as app:
        yield shop, app


@contextmanager
def client_app(shop: Project):
    """Yield the project's app, as a web application would declare it."""
    app = adopt(Celery("shop", set_as_current=False), shop.folder / "celeriac.toml")

    def work(rows): ...

    for name in ("save", "flush", "index"):
        app.task(name=f"shop.{name}", shared=False)(work)
    yield app
    app.close()


def runs(shop: Project, what: str) -> list[list]:
    """Return the lists of the runs that began ("+") or ended ("-")."""
    path = shop.folder / "runs"
    lines = path.read_text().splitlines() if path.exists() else []
    return [rows for said, rows in map(json.loads, lines) if said == what]


@on_one_broker
def test_calls_run_together_and_each_has_its_result(shop, app):
    save = app.tasks["shop.save"]
    results = [save.delay(number) for number in range(12)]
    # These three calls join a batch only later.
    results += [
        app.send_task("shop.save", ("by name",)),
        save.apply_async(("later",), countdown=0.5),
        save.apply_async(("after",), after=results[9]),
    ]
    assert [result.get(timeout=60) for result in results] == [5] * 15
    first, second, third = runs(shop, "-")
    assert (first, second) == ([0, 1, 2, 3, 4], [5, 6, 7, 8, 9])
    assert Counter(third) == Counter([10, 11, "by name", "later", "after"])


@on_one_broker
def test_partial_batch_runs_when_its_wait_is_over(shop, app):
    assert app.tasks["shop.flush"].delay("alone").get(timeout=60) == 1
    assert runs(shop, "-") == [["alone"]]


@on_one_broker
def test_a_batch_fails_retries_and_is_replayed_as_one(shop, app, eventually):
    results = send_many([(app.tasks["shop.index"], (number,)) for number in range(3)])
    for each in results:
        with pytest.raises(ValueError, match="3 rows"):
            each.get(timeout=60)
    assert runs(shop, "+") == [[0, 1, 2]] * 2
    unmet = app.tasks["shop.index"].apply_async((4,), after=results[0])
    with pytest.raises(Exception, match="TASK-004"):
        unmet.get(timeout=60)

    def letter_of_the_batch() -> dict[str, str] | None:
        letters = json.loads(shop.celeriac("dead", "list", "--json").stdout)
        return next((it for it in letters if it["task"] == "shop.index" and it["task_id"] != unmet.id), None)

    letter = eventually(letter_of_the_batch, within=60)
    why = shop.celeriac("why", results[0].id).stdout
    assert "part of the batch" in why
    assert letter["id"] in why
    (shop.folder / "mended").touch()
    shop.celeriac("dead", "replay", letter["id"])
    fresh = [app.AsyncResult(each.id) for each in results]
    eventually(lambda: [each.state for each in fresh] == ["SUCCESS"] * 3, within=60)
    assert [each.get() for each in fresh] == [3, 3, 3]


@on_one_broker
def test_a_call_with_two_arguments_is_a_dead_letter(shop, app):
    with pytest.raises(Exception, match="exactly one argument"):
        app.send_task("shop.save", (1, 2)).get(timeout=60)
    assert not runs(shop, "+")


@pytest.mark.full(except_for=["sqlite"])
def test_no_call_is_lost_with_a_killed_worker(own_shop, eventually):
    shop, app = own_shop
    save = app.tasks["shop.save"]
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready")
    running = [save.delay(each) for each in ("stay", 1, 2, 3, 4)]
    eventually(lambda: runs(shop, "+") == [["stay", 1, 2, 3, 4]], within=60)
    waiting = [save.delay(number) for number in range(5, 10)]
    waiting.append(app.tasks["shop.flush"].delay(10))
    worker.signal_group(signal.SIGKILL)
    worker.wait()
    (shop.folder / "go").touch()
    shop.start_celeriac("worker", "web").wait_for_log("ready")
    assert [each.get(timeout=100) for each in running] == [5] * 5
    assert [each.get(timeout=60) for each in waiting] == [5] * 5 + [1]
    ended = Counter(map(str, chain(*runs(shop, "-"))))
    assert set(ended) == {"stay", *map(str, range(1, 11))}
    assert set(ended.values()) == {1}


SENDER = """\
import sys
from celeriac import read_plan
from celeriac.app import load_app

app = load_app(read_plan("celeriac.toml"))
app.loader.import_default_modules()
flush = app.tasks["shop.flush"]
with open("sent", "ab", buffering=0) as sent:
    for number in range(int(sys.argv[1]), int(sys.argv[1]) + 1_000_000):
        flush.delay(number)
        sent.write(f"{number}\\n".encode())
"""


@pytest.mark.full(except_for=["redis"])
def test_killed_senders_lose_and_duplicate_no_call(own_shop, eventually):
    """Kill them at any moment: while a call is kept, or a batch takes its place and is sent."""
    shop, app = own_shop
    shop.write("sender.py", SENDER)
    sent = shop.folder / "sent"

    def count() -> int:
        return len(sent.read_text().splitlines()) if sent.exists() else 0

    for first in range(3):
        before = count()
        sender = shop.start(sys.executable, "sender.py", str(first * 1_000_000))
        eventually(lambda before=before, more=20 + first * 7: count() >= before + more, within=60)
        sender.signal_group(signal.SIGKILL)
        sender.wait()
    told = {int(line) for line in sent.read_text().splitlines()}
    shop.start_celeriac("worker", "web").wait_for_log("ready")

    def ran() -> list[int]:
        return list(chain(*runs(shop, "-")))

    eventually(lambda: told <= set(ran()), within=100)
    stores = app.celeriac.flow.store.permits
    eventually(
        lambda: not any(it.parked for it in stores.read_limit_usage(stores.active_limit_names("", 100))),
        within=60,
    )
    # RabbitMQ cannot tell that it has a message already.
    assert max(Counter(ran()).values()) == 1 or "amqp" in app.conf.broker_url
