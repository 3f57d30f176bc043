"""Work that was sent under a task's former name runs the renamed task."""

import json

import pytest

from celeriac.security import new_key
from support.project import Project
from support.waiting import eventually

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
mingle = false
"""

OLD_TASKS = """\
from celery import shared_task
from celeriac import Policy

@shared_task(name="shop.add", policy=Policy(concurrency=1))
def add(x, y): ...

@shared_task(name="shop.total")
def total(values): ...

@shared_task(name="shop.flaky")
def flaky(): ...
"""

NEW_TASKS = """\
from pathlib import Path
from celery import shared_task
from celeriac import Policy

@shared_task(name="math.add", policy=Policy(concurrency=1, rate="20/s", former_names=["shop.add"]))
def add(x, y):
    return x + y

@shared_task(name="math.total", policy=Policy(former_names=["shop.sum", "shop.total"]))
def total(values):
    Path("total").write_text(str(sum(values)))
    return sum(values)

@shared_task(name="net.flaky", bind=True)
def flaky(self):
    if self.request.retries < 1:
        raise OSError("not yet")
    return self.name
"""

NEW_POLICY = """
[tasks."net.flaky"]
former_names = ["shop.flaky"]
retry = { backoff = "1ms" }
"""

SQLITE = {name: f"sqlite:///.celeriac/{name}.db" for name in ("broker", "results", "coordination")}


def evaluate(shop: Project, expression: str) -> object:
    program = (
        "import celeriac, json\napp = celeriac.create_app()\n"
        f"from celery import chord\nfrom shop_tasks import *\nprint(json.dumps({expression}))"
    )
    ended = shop.run("python", "-c", program, within=120)
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)


def rename_with_pending_work(project, plan: str, **environ: str) -> None:
    shop = project(plan=plan, tasks=OLD_TASKS, environ=environ)
    ids = evaluate(
        shop,
        "[result.id for result in (*(add.delay(1, n) for n in range(3)), flaky.delay(),"
        " (add.s(1, 2) | add.s(3)).delay(), chord([add.s(1, 1), add.s(2, 2)], total.s()).delay())]",
    )
    shop.write("shop_tasks.py", NEW_TASKS)
    shop.write("celeriac.toml", plan + NEW_POLICY)
    shop.start_celeriac("worker", "web").wait_for_log("ready.")

    assert evaluate(shop, f"[app.AsyncResult(each).get(90) for each in {ids}]") == [
        1,
        2,
        3,
        "net.flaky",
        6,
        6,
    ]


@pytest.mark.full(except_for=["redis"])
def test_pending_tasks_and_workflows_survive_a_rename_on_each_broker(project, stores):
    rename_with_pending_work(project, PLAN.format(**stores))


@pytest.mark.full
@pytest.mark.parametrize("executor", ["solo", "threads", "gevent", "eventlet", "asyncio"])
def test_pending_tasks_and_workflows_survive_a_rename_on_each_executor(project, executor):
    rename_with_pending_work(project, PLAN.format(**SQLITE, executor=executor))


def test_encrypted_tasks_survive_a_rename(project):
    plan = PLAN.format(**SQLITE, executor="threads") + '[security]\nkeys = "${KEYS:-}"\nencrypt = true\n'
    rename_with_pending_work(project, plan, KEYS=new_key())


@pytest.mark.full
def test_schedule_and_protocol_1_message_may_use_a_former_name(project):
    schedule = '[schedules.sum]\ntask = "shop.sum"\nargs = [[3, 4]]\nevery = "1s"\n'
    shop = project(plan=PLAN.format(**SQLITE, executor="solo") + schedule, tasks=NEW_TASKS)
    assert shop.celeriac("check").returncode == 0
    shop.start_celeriac("worker", "web")
    shop.start_celeriac("beat")

    eventually((shop.folder / "total").exists, within=90)
    old_protocol = "app.conf.update(task_protocol=1) or app.send_task('shop.total', [[5, 6]]).get(90)"
    assert evaluate(shop, old_protocol) == 11


@pytest.mark.parametrize(
    ("names", "error"),
    [
        ('["math.add"]', '"math.add", which is still a registered task'),
        ('["shop.add"]', '"shop.add", which is also a former name of'),
        ('"shop.total"', "are not a list of task names"),
    ],
)
def test_check_refuses_an_ambiguous_former_name_in_code(project, names, error):
    tasks = NEW_TASKS.replace('["shop.sum", "shop.total"]', names)
    ended = project(tasks=tasks).celeriac("check")

    assert ended.returncode == 1
    assert "APP-070" in ended.stderr
    assert error in ended.stderr


@pytest.mark.parametrize(
    ("entries", "error"),
    [
        ('[tasks."a.*"]\nformer_names = ["b"]', "is a glob"),
        ('[tasks.a]\nformer_names = ["b.*"]', "is not the name of a task"),
        ('[tasks.a]\nformer_names = ["a"]', "is the current name"),
        ('[tasks.a]\nformer_names = ["b"]\n[tasks.b]\nrate = "1/s"', "still has its own entry"),
        ('[tasks.a]\nformer_names = ["c"]\n[tasks.b]\nformer_names = ["c"]', "is also a former name"),
    ],
)
def test_check_refuses_an_ambiguous_former_name_in_the_plan(project, entries, error):
    ended = project(plan=PLAN.format(**SQLITE, executor="solo") + entries).celeriac("check", "--no-app")

    assert ended.returncode == 1
    assert "PLAN-300" in ended.stderr
    assert error in ended.stderr
