"""One workload has the same routing, order and results on stock Celery, after adopting, and after going back.

At each step of the guide, `doctor` finds no problem.
"""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from redis import Redis

from support.diagnosis import assert_no_problem
from support.project import Project, Running
from support.waiting import eventually

APP = """\
from celery import Celery

app = Celery("shop")
app.conf.task_routes = {{"shop.mail": {{"queue": "mail"}}}}
app.conf.beat_schedule = {{"yearly": {{"task": "shop.mail", "args": ["yearly"], "schedule": 365 * 86400}}}}
app.conf.update({settings})


def record(task, label):
    with open("runs.log", "a") as log:
        print(task.request.delivery_info["routing_key"], label, file=log)
    if label == "broken":
        raise ValueError(label)
    return label.upper()


@app.task(bind=True)
def report(self, label):
    return record(self, label)


@app.task(bind=True)
def mail(self, label):
    return record(self, label)
"""
SEND = """\
import json

from shop import mail, report

results = [report.apply_async([f"report-{n}"], priority=priority) for n, priority in enumerate((9, 4, 3, 0, 7))]
results += [report.delay(f"bulk-{n}") for n in range(6)] + [report.delay("broken")]
results += [mail.delay(f"mail-{n}") for n in range(3)] + [mail.apply_async(["late-mail"], priority=6)]
print(json.dumps([result.id for result in results]))
"""
WORKER = ("-A", "shop", "worker", "-P", "solo", "-Q", "celery,mail", "--without-mingle", "--without-gossip")
SETTINGS = {
    "redis": {},
    "redis-options": {
        "broker_transport_options": {
            "priority_steps": list(range(10)),
            "sep": ":",
            "global_keyprefix": "shop:",
            "queue_order_strategy": "sorted",
        }
    },
    "rabbitmq": {"task_queue_max_priority": 9},
}
BROKER_OPTIONS = {"redis-options": ("--broker-option", "global_keyprefix=shop:", "--broker-option", "sep=:")}


def make_shop(request: pytest.FixtureRequest, setup: str) -> Project:
    redis_server = request.getfixturevalue("redis_server")
    redis_server.flush()
    broker = (
        request.getfixturevalue("rabbitmq_server").new_vhost() if setup == "rabbitmq" else redis_server.url
    )
    results = redis_server.database(1)
    environ = {"CELERY_BROKER_URL": broker, "CELERY_RESULT_BACKEND": results}
    shop = request.getfixturevalue("project")(plan=None, tasks=None, environ=environ)
    shop.write("shop.py", APP.format(settings=SETTINGS[setup]))
    shop.write("Procfile", f"worker: celery {' '.join(WORKER)}\nbeat: celery -A shop beat\n")
    return shop


def adopt(shop: Project) -> str:
    """Adopt the project, and return the line that applies the plan in senders."""
    adopted = shop.celeriac("adopt", "--json", within=120)
    assert adopted.returncode == 0, adopted.stdout + adopted.stderr
    return json.loads(adopted.stdout)["sender_line"]


def python(shop: Project, *arguments: str) -> str:
    completed = shop.run("python", "-c", *arguments, within=120)
    assert completed.returncode == 0, completed.stderr
    return completed.stdout


def run_workload(
    shop: Project, start_worker: Callable[[], Running], check: Callable[[], None] | None = None
) -> tuple[list[list[str]], list]:
    """Queue the workload, run it, and call `check` before the worker stops.

    Return the (queue, label) of each run in order, and the results.
    """
    log: Path = shop.write("runs.log", "")
    task_ids = python(shop, SEND)
    worker = start_worker()
    with Redis.from_url(shop.environ["CELERY_RESULT_BACKEND"]) as client:
        keys = [f"celery-task-meta-{task_id}" for task_id in json.loads(task_ids)]
        eventually(lambda: client.exists(*keys) == len(keys))
        results = [(meta["status"], meta["result"]) for meta in map(json.loads, client.mget(keys))]
    if check is not None:
        check()
    assert worker.stop() == 0, worker.log
    return [line.split() for line in log.read_text().splitlines()], results


@pytest.mark.full
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "setup",
    ["redis", *(pytest.param(name, marks=pytest.mark.full) for name in ("redis-options", "rabbitmq"))],
)
def test_workload_behaves_the_same_before_during_and_after_adoption(request, setup):
    shop = make_shop(request, setup)
    source = (shop.folder / "shop.py").read_text()

    def stock_worker() -> Running:
        return shop.start_celery(*WORKER)

    def adopted_worker() -> Running:
        return shop.start_celeriac("worker", "celery")

    def check_as_observer() -> None:
        assert_no_problem(shop, "--broker", shop.environ["CELERY_BROKER_URL"], *BROKER_OPTIONS.get(setup, ()))

    def check_with_stock_beat() -> None:
        # At first, the beat is on another host for all that the doctor knows.
        assert_no_problem(shop)
        beat = shop.start_celery("-A", "shop", "beat", "-l", "info")
        beat.wait_for_log("beat: Starting")
        assert_no_problem(shop)
        beat.stop()

    def check_with_celeriac_beat() -> None:
        beat = shop.start_celeriac("beat")
        beat.wait_for_log("now leading")
        assert_no_problem(shop)
        beat.stop()

    stock_runs, stock_results = run_workload(shop, stock_worker, check_as_observer)
    sender_line = adopt(shop)
    outcomes = [run_workload(shop, adopted_worker)]
    shop.write("shop.py", f"{source}\n{sender_line}\n")
    shop.write("celeriac.toml", (shop.folder / "celeriac.toml").read_text() + "[records]\n")
    recorder = shop.start_celeriac("recorder")
    outcomes.append(run_workload(shop, stock_worker, check_with_stock_beat))
    outcomes.append(run_workload(shop, adopted_worker, check_with_celeriac_beat))
    recorder.stop()
    assert shop.celeriac("adopt", "--revert").returncode == 0
    shop.write("shop.py", source)
    outcomes.append(run_workload(shop, stock_worker))

    assert len(stock_runs) == 16
    assert [state for state, _ in stock_results].count("SUCCESS") == 15
    for runs, results in outcomes:
        assert results == stock_results
        # Sorting by queue is stable, so this compares the order within each queue.
        assert sorted(runs, key=lambda run: run[0]) == sorted(stock_runs, key=lambda run: run[0])
        if setup == "redis":
            # Older versions of kombu start the rotation with an arbitrary queue.
            assert [{queue for queue, _ in runs[n : n + 2]} for n in (0, 2, 4)] == [{"celery", "mail"}] * 3
        elif setup == "redis-options":
            assert runs == stock_runs


@pytest.mark.parametrize("setup", ["redis", "rabbitmq"])
@pytest.mark.full
def test_one_line_and_the_recorder_give_celery_worker_dead_letters_and_history(request, setup):
    shop = make_shop(request, setup)
    source = (shop.folder / "shop.py").read_text()
    shop.write("shop.py", f"{source}\n{adopt(shop)}\n")
    shop.write("celeriac.toml", (shop.folder / "celeriac.toml").read_text() + "[records]\n")
    shop.start_celeriac("recorder")
    shop.start_celery(*WORKER, "-l", "info", "-n", "celery@shop").wait_for_log("celery@shop ready.")

    def report_with_history() -> bool:
        python(shop, "from shop import mail; mail.delay('fine').get(timeout=60)")
        return "shop.mail" in shop.celeriac("runs").stdout

    eventually(report_with_history, every=1.0)
    task_id = python(shop, "from shop import report; print(report.delay('broken').id)").strip()
    eventually(lambda: task_id in shop.celeriac("dead", "list").stdout, every=0.5)
    assert "ValueError" in shop.celeriac("why", task_id).stdout
    assert "pong" in python(
        shop, "from shop import app; print(app.control.ping(['celery@shop'], timeout=60))"
    )


@pytest.mark.full
def test_stock_senders_can_use_a_rabbitmq_queue_that_an_adopted_worker_created(request):
    shop = make_shop(request, "rabbitmq")
    shop.write("shop.py", APP.format(settings={}))
    adopt(shop)
    shop.start_celeriac("worker", "celery").wait_for_log("ready.")

    assert python(shop, "from shop import mail; print(mail.delay('sent').get(timeout=60))") == "SENT\n"


def test_revert_hands_delayed_tasks_to_stock_workers_with_their_eta(request):
    shop = make_shop(request, "redis-options")
    adopt(shop)
    python(shop, "from shop import mail; mail.apply_async(['tomorrow'], countdown=86400, priority=5)")
    worker = shop.start_celeriac("worker", "celery")

    with Redis.from_url(shop.environ["CELERY_BROKER_URL"]) as client:
        eventually(lambda: client.zcard("shop:celeriac:{mail}:delayed"))
    assert "ADOPT-154" in shop.celeriac("adopt", "--revert").stderr
    assert worker.stop() == 0

    assert json.loads(shop.celeriac("adopt", "--revert", "--json").stdout) == {"requeued": {"mail": 1}}
    shop.start_celery(*WORKER, "-l", "info").wait_for_log("received")
    assert "tomorrow" in python(
        shop, "from shop import app; print(app.control.inspect(timeout=30, limit=1).scheduled())"
    )
    assert not (shop.folder / "runs.log").exists()
