"""`celeriac why` for the ids of dead letters, groups, chords and later steps of chains."""

import pytest
from celery import Celery, chain, chord, group, signals

from celeriac import create_app
from celeriac.control.broker import queues
from celeriac.control.deadletters.service import DeadLetterService, letter_filter
from celeriac.control.explaining.why import explain
from celeriac.plan import Plan, Queue
from celeriac.runtime import System
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "${SHOP_BROKER}"
results = "${SHOP_RESULTS}"

[queues.default]

[tasks."shop.fetch"]
breaker = { name = "prices", failures = 1, cool_down = "1h" }

[pools.web]
queues = ["default"]
executor = "solo"
"""
TASKS = """\
from pathlib import Path
from celery import shared_task

@shared_task(name="shop.add")
def add(x, y):
    return x + y

@shared_task(name="shop.read")
def read(name):
    return Path(name).read_text()

@shared_task(name="shop.fetch")
def fetch():
    raise OSError("away")
"""


@pytest.fixture(params=["sqlite", "redis", pytest.param("postgres", marks=pytest.mark.full)])
def shop(request, project, monkeypatch):
    environ = {
        "SHOP_BROKER": "sqlite:///.celeriac/broker.db",
        "SHOP_RESULTS": "sqlite:///.celeriac/results.db",
    }
    if request.param == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        environ = {"SHOP_BROKER": server.url, "SHOP_RESULTS": server.url}
    elif request.param == "postgres":
        environ = dict.fromkeys(environ, request.getfixturevalue("postgres_url"))
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    return project(plan=PLAN, tasks=TASKS, environ=environ)


@pytest.mark.full
def test_why_explains_ids_of_chains_chords_groups_and_dead_letters(shop):
    app = create_app(shop.folder / "celeriac.toml")
    plan = app.celeriac.plan

    def task(name, *args, **options):
        return app.signature(f"shop.{name}", args=args, immutable=True, options=options)

    def add(**options):
        return task("add", 1, 2, **options)

    letters = DeadLetterService(System.loaded(plan, app))

    def died_so_far():
        letters.record_queued_letters()
        return letters.count(letter_filter())

    shop.start_celeriac("worker", "web")
    died = chain(task("read", "prices.csv"), add(), add(), app=app)()
    waits = chain(add(countdown=600), add(), app=app)()
    task("fetch").delay()
    eventually(lambda: died_so_far() == 2, within=60)
    held = chord([task("fetch"), add()], app=app)(add())
    together = group([add(countdown=600), task("read", "prices.csv")], app=app)()
    linked = add(countdown=600, link=add(task_id="linked-1")).apply_async()
    eventually(lambda: died_so_far() == 3, within=60)

    # A dead letter is written before its task's message is acknowledged and its result is stored.
    eventually(lambda: "1 dead, 1 unfinished" in explain(plan, app, together.id).sentence)
    answers = {each: explain(plan, app, each) for each in (died.id, waits.id, together.id, "linked-1")}
    assert {each: it.verdict for each, it in answers.items()} == {
        died.id: "dead",
        waits.id: "delayed",
        together.id: "dead",
        "linked-1": "delayed",
    }
    assert f"sent once {died.parent.parent.id} has succeeded. shop.read is dead" in answers[died.id].sentence
    assert f"sent once {linked.id} has succeeded" in answers["linked-1"].sentence
    assert "group with 2 known tasks: 1 dead, 1 unfinished" in answers[together.id].sentence

    def is_held():
        answer = explain(plan, app, held.id)
        assert "celeriac breakers --reset prices" in str(answer.command), answer
        return True

    eventually(is_held, within=60)
    assert explain(plan, app, "1234567").verdict == "unknown"

    [letter] = [each for each in letters.page(letter_filter()) if each.task_id == died.parent.parent.id]
    assert explain(plan, app, letter.id[:8]).facts["task id"] == letter.task_id
    shop.write("prices.csv", "12")
    letters.replay([letter.id])
    assert eventually(lambda: explain(plan, app, died.id).verdict == "succeeded", within=60)
    letters.close()


def test_age_of_a_task_from_stock_celery_is_unknown(redis_server, tmp_path, monkeypatch):
    redis_server.flush()
    # Other apps in this process may have connected a signal handler that adds the send time.
    monkeypatch.setattr(signals.before_task_publish, "receivers", [])
    with Celery("stock", broker=redis_server.url) as stock:
        sent = stock.send_task("shop.add", [1], queue="default")
    plan = Plan(folder=tmp_path, broker=redis_server.url, queues={"default": Queue()})
    with create_app(plan) as app:
        answer = explain(plan, app, sent.id)
        assert answer.facts["sent"] == "unknown, because the sender did not record the time"
        [queue, _] = queues(System.loaded(plan, app))
        assert (queue.ready, queue.oldest_age_s) == (1, None)
