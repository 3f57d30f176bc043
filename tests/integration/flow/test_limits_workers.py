"""Concurrency limits that several real workers enforce together."""

import json
import signal
import time
from collections import Counter, defaultdict
from contextlib import closing, contextmanager

import pytest
from celery import Celery

import celeriac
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
concurrency = 4
replicas = 2

[tasks."shop.import"]
key = "account"
concurrency = 2

[tasks."shop.bill"]
concurrency = 1

[tasks."shop.stay"]
concurrency = 1

[tasks."shop.hold"]
concurrency = 1

[tasks."shop.fall"]
concurrency = 2

[tasks."shop.ask*"]
limit = "openai"

[limits.openai]
concurrency = 3
"""

TASKS = """\
import os, signal, time
from celery import Task, shared_task

def note(what, who, number):
    with open("runs", "ab", buffering=0) as runs:
        runs.write(f"{time.monotonic_ns()} {what} {who} {number}\\n".encode())

def work(who, number, nap):
    note("+", who, number)
    while nap is None and not os.path.exists("go"):
        time.sleep(0.05)
    time.sleep(nap or 0)
    note("-", who, number)

@shared_task(name="shop.import")
def import_(number, account="none", nap=0.02):
    work(f"import-{account}", number, nap)

@shared_task(name="shop.bill")
def bill(number, nap=0.01):
    work("bill", number, nap)

@shared_task(name="shop.stay")
def stay(number):
    work("stay", number, None)


@shared_task(name="shop.hold")
def hold(number):
    work("hold", number, None)


class Falls(Task):
    # dies once, after its task has run and before anybody knows
    def __call__(self, number):
        super().__call__(number)
        if number == 0 and not os.path.exists("fallen"):
            # The redelivery is only blocked if the other tasks have taken the permits by then.
            while not (os.path.exists("started-1") and os.path.exists("started-2")):
                time.sleep(0.05)
            open("fallen", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        return number

@shared_task(name="shop.fall", base=Falls)
def fall(number):
    open(f"started-{number}", "w").close()
    while number and not os.path.exists("go"):
        time.sleep(0.05)

@shared_task(name="shop.ask")
def ask(number, nap=0.03):
    work("ask", number, nap)

@shared_task(name="shop.ask_too")
def ask_too(number, nap=0.03):
    work("ask", number, nap)
"""


#: For tests that share workers. The contract tests cover the differences between the stores.
on_one_broker = pytest.mark.full(except_for=["redis"])


@pytest.fixture(scope="module")
def shared_shop(tmp_path_factory, shared_stores):
    shop = Project(
        tmp_path_factory.mktemp("shop"), plan=PLAN.format(**shared_stores), tasks=TASKS, environ={}
    )
    with closing(shop):
        shop.start_celeriac("up", "--only", "web").wait_for_log("ready: 2 running")
        yield shop


@pytest.fixture
def shop(shared_shop: Project):
    """A project with two running workers. A test must wait for all tasks that it sends."""
    for name in ("runs", "go"):
        (shared_shop.folder / name).unlink(missing_ok=True)
    return shared_shop


@pytest.fixture
def tasks(shop: Project):
    with client_tasks(shop) as tasks:
        yield tasks


@pytest.fixture
def own_shop(project, stores: dict[str, str]):
    """A project without workers, and its tasks."""
    shop = project(plan=PLAN.format(**stores), tasks=TASKS)
    with client_tasks(shop) as tasks:
        yield shop, tasks


@contextmanager
def client_tasks(shop: Project):
    """Yield the project's tasks, as a web application would declare them."""
    app = celeriac.adopt(Celery("shop", set_as_current=False), shop.folder / "celeriac.toml")

    def import_(number, account="none", nap=0.02): ...

    def other(number, nap=0.01): ...

    app.task(name="shop.import", shared=False)(import_)
    for name in ("shop.bill", "shop.stay", "shop.hold", "shop.fall", "shop.ask", "shop.ask_too"):
        app.task(name=name, shared=False)(other)
    yield app.tasks
    app.close()


def runs(shop: Project) -> list[tuple[str, str, str]]:
    """What began and ended, in that order: "+" or "-", who, and its number."""
    path = shop.folder / "runs"
    lines = [line.split() for line in path.read_text().splitlines()] if path.exists() else []
    return [(what, who, number) for _, what, who, number in sorted(lines, key=lambda line: int(line[0]))]


def most_at_once(shop: Project) -> dict[str, int]:
    now: Counter[str] = Counter()
    most: dict[str, int] = defaultdict(int)
    for what, who, _ in runs(shop):
        now[who] += 1 if what == "+" else -1
        most[who] = max(most[who], now[who])
    return dict(most)


@on_one_broker
def test_workers_respect_shared_limits_and_run_every_task(shop, tasks, eventually):
    sent = [tasks["shop.import"].delay(number, account=number % 3) for number in range(60)]
    sent += [tasks["shop.ask" if number % 2 else "shop.ask_too"].delay(number) for number in range(30)]
    for each in sent:
        each.get(timeout=60)
    assert Counter(who for what, who, _ in runs(shop) if what == "+") == {
        "import-0": 20, "import-1": 20, "import-2": 20, "ask": 30,
    }  # fmt: skip
    may = {"import-0": 2, "import-1": 2, "import-2": 2, "ask": 3}
    assert all(most <= may[who] for who, most in most_at_once(shop).items()), most_at_once(shop)


@on_one_broker
def test_limit_of_one_preserves_the_send_order(shop, tasks):
    sent = [tasks["shop.bill"].delay(number) for number in range(40)]
    for each in sent:
        each.get(timeout=60)
    assert [number for what, _, number in runs(shop) if what == "+"] == [str(each) for each in range(40)]
    assert most_at_once(shop) == {"bill": 1}


@on_one_broker
def test_the_backlog_of_one_key_does_not_delay_another_key(shop, tasks, eventually):
    backlog = [tasks["shop.import"].delay(number, account="big", nap=None) for number in range(40)]
    eventually(lambda: len(runs(shop)) == 2)
    tasks["shop.import"].delay(0, account="small", nap=0).get(timeout=60)
    assert [who for what, who, _ in runs(shop) if what == "+"] == ["import-big", "import-big", "import-small"]
    (shop.folder / "go").touch()
    for result in backlog:
        result.get(timeout=60)


@pytest.mark.full(except_for=["redis"])
def test_blocked_tasks_run_after_a_worker_was_killed(own_shop, eventually, time_budget):
    shop, tasks = own_shop
    workers = [shop.start_celeriac("worker", "web") for _ in range(2)]
    for worker in workers:
        worker.wait_for_log("ready")
    sent = [tasks["shop.bill"].delay(number, nap=0.1) for number in range(30)]
    eventually(lambda: len(runs(shop)) >= 10, within=60)
    workers[0].signal_group(signal.SIGKILL)
    began = time.monotonic()
    for each in sent:
        each.get(timeout=100)
    time_budget(time.monotonic() - began, 90)
    assert {number for what, _, number in runs(shop) if what == "-"} == {str(each) for each in range(30)}


@pytest.mark.full
def test_result_is_stored_for_a_task_that_was_blocked_after_redelivery(own_shop):
    shop, tasks = own_shop
    sent = [tasks["shop.fall"].delay(number) for number in range(3)]
    up = shop.start_celeriac("up", "--only", "web")
    up.wait_for_log("waits for its turn", within=100)
    (shop.folder / "go").touch()
    assert [each.get(timeout=100) for each in sent] == [0, 1, 2]


@on_one_broker
def test_task_sent_by_name_respects_its_limit(shop, tasks):
    app = tasks["shop.import"].app
    sent = [app.send_task("shop.import", (number, "one"), {"nap": 0.05}) for number in range(16)]
    sent += [tasks["shop.import"].apply_async((number, "other"), key="one") for number in range(16, 20)]
    for each in sent:
        each.get(timeout=60)
    began = Counter(what for what, *_ in runs(shop))
    assert began == {"+": 20, "-": 20}
    assert most_at_once(shop)["import-one"] <= 2


@pytest.mark.full
@on_one_broker
def test_paused_tasks_and_keys_wait_until_they_are_resumed(shop, tasks, eventually):
    paused = shop.celeriac("pause", "task:shop.ask*", "key:big")
    assert paused.stdout == "paused task shop.ask*\npaused key big\n", paused.stderr
    time.sleep(2)  # what `pause` promises
    held = [tasks["shop.ask"].delay(number) for number in range(8)]
    held += [tasks["shop.import"].delay(number, account="big") for number in range(8)]
    tasks["shop.import"].delay(1, account="small").get(timeout=60)
    tasks["shop.bill"].delay(1).get(timeout=60)
    assert {who for _, who, _ in runs(shop)} == {"import-small", "bill"}
    assert shop.celeriac("resume", "task:shop.ask*").stdout == "resumed task shop.ask*\n"
    for each in held[:8]:
        each.get(timeout=60)
    assert "import-big" not in {who for _, who, _ in runs(shop)}
    assert shop.celeriac("pause", "key:big", "--until", "1s").returncode == 0
    for each in held[8:]:
        each.get(timeout=60)


@on_one_broker
def test_a_limit_can_be_seen_and_changed_while_workers_run(shop, tasks, eventually):
    sent = [tasks["shop.stay"].delay(number) for number in range(4)]
    eventually(lambda: runs(shop), within=60)
    told = json.loads(shop.celeriac("limits", "shop.stay", "--json").stdout)["limits"]
    assert [(it["name"], it["concurrency"], it["running"], it["waiting"]) for it in told] == [
        ("shop.stay", 1, 1, 3)
    ]
    why = shop.celeriac("why", sent[-1].id).stdout
    assert 'the concurrency limit "shop.stay". It is behind 2 others. Permits in use: 1 of 1' in why
    changed = shop.celeriac("limits", "shop.stay", "--concurrency", "4")
    assert "changed" in changed.stdout, changed.stderr
    eventually(lambda: most_at_once(shop)["stay"] == 4, within=60)
    (shop.folder / "go").touch()
    for each in sent:
        each.get(timeout=60)
    assert "changed" not in shop.celeriac("limits", "shop.stay", "--reset").stdout
    refused = shop.celeriac("limits", "shop.free", "--concurrency", "4")
    assert "FLOW-014" in refused.stderr
    assert "FLOW-014" in shop.celeriac("limits", "shop.sty").stderr


@pytest.mark.full
def test_blocked_tasks_can_be_cancelled(own_shop, eventually):
    shop, tasks = own_shop
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready")
    sent = [tasks["shop.stay"].delay(number) for number in range(5)]
    eventually(lambda: runs(shop), within=60)
    cancelled = shop.celeriac("cancel", sent[3].id)
    assert cancelled.returncode == 0, cancelled.stderr
    eventually(lambda: sent[3].state == "REVOKED", within=60)
    if "amqp" not in (shop.folder / "celeriac.toml").read_text():
        assert "3" in shop.celeriac("cancel", "--task", "shop.stay", "--yes").stdout
        eventually(lambda: {each.state for each in sent[1:]} == {"REVOKED"}, within=60)
    (shop.folder / "go").touch()
    sent[0].get(timeout=60)


@on_one_broker
def test_expired_task_does_not_block_later_tasks(shop, tasks, eventually, time_budget):
    first = tasks["shop.hold"].delay(1)
    eventually(lambda: runs(shop), within=60)
    hasty = tasks["shop.hold"].apply_async((2,), expires=0.1)
    last = tasks["shop.hold"].delay(3)
    time.sleep(0.2)
    (shop.folder / "go").touch()
    began = time.monotonic()
    first.get(timeout=60)
    last.get(timeout=60)
    time_budget(time.monotonic() - began, 40)
    eventually(lambda: hasty.state == "REVOKED", within=60)
