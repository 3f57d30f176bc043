"""The doctor names the cause and the fix of incidents in a running system, and `stats` sizes its pools."""

import json
import os
import signal
from typing import Any

import pytest

from support.project import Project
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
[records]
[queues.default]
max_wait = "2s"
[pools.web]
queues = ["default"]
mingle = false
grace = "2s"
"""

TASKS = """\
import os, time
from pathlib import Path
from celery import shared_task

kept = []

@shared_task(name="shop.fetch")
def fetch(hangs=False):
    Path("pid").write_text(str(os.getpid()))
    while hangs and not Path("go").exists():
        time.sleep(0.05)

@shared_task(name="shop.leak")
def leak():
    kept.append(b"x" * 8 * 2**20)

@shared_task(name="shop.warm")
def warm():
    if not kept:
        kept.append(b"x" * 150 * 2**20)

@shared_task(name="shop.charge")
def charge(order, currency):
    return len(order)

@shared_task(name="shop.send_mail")
def send_mail(): ...

@shared_task(name="shop.total")
def total(values):
    return sum(values)

@shared_task(name="shop.report")
def report(tenant, number, kind="pdf"):
    time.sleep(1)
"""

#: Runs the doctor with a short minimum age for stuck tasks.
DOCTOR = """\
import sys
import celeriac.doctor.readings.stuck_tasks as stuck
stuck.MIN_STUCK_S = 2.0
from celeriac.cli.main import main
sys.argv[1:1] = ["doctor", "--json"]
main()
"""


def start(project, settings: str = "concurrency = 2\n", **environ: str) -> Project:
    shop = project(plan=PLAN + settings, tasks=TASKS, environ=environ)
    shop.start_celeriac("up").wait_for_log("ready:")
    return shop


def run(shop: Project, *statements: str) -> str:
    head = "import celeriac\napp = celeriac.create_app()\nfrom celery import chord\nfrom shop_tasks import *"
    ended = shop.run("python", "-c", "\n".join([head, *statements]), within=120)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout.strip()


def findings(shop: Project, *rules: str) -> list[dict[str, Any]]:
    report = json.loads(shop.run("python", "-c", DOCTOR, *rules).stdout)
    assert report["unjudged"] == []
    return list(report["findings"])


def finding(shop: Project, rule: str, text: str = "") -> dict[str, Any]:
    def look() -> dict[str, Any] | None:
        return next((found for found in findings(shop, rule) if text in found["message"]), None)

    return eventually(look, within=90, every=1.0)


def wait_until_recorded(shop: Project, attempts: int) -> dict[str, Any]:
    def look() -> dict[str, Any] | None:
        stats = json.loads(shop.celeriac("stats", "--json").stdout)
        return stats if sum(task["count"] for task in stats["tasks"]) >= attempts else None

    return eventually(look, within=120, every=0.5)


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork", "threads", "solo"])
def test_stuck_task_is_reported_until_it_ends(project, executor):
    shop = start(project, f'executor = "{executor}"\n')
    run(shop, "for _ in range(20): fetch.delay().get(60)")
    wait_until_recorded(shop, 20)
    task_id = run(shop, "print(fetch.delay(True).id)")

    found = finding(shop, "task-stuck", "" if executor == "solo" else "in fetch")
    assert (found["level"], found["subject"]) == ("trouble", {"kind": "task", "name": task_id})
    assert bool(found["remedies"]) == (executor in ("processes", "prefork"))
    shop.write("go", "")
    query = "app.control.broadcast('celeriac_worker', {'vitals': True}, reply=True, limit=1, timeout=60)"
    assert int(run(shop, f"print({query}[0].popitem()[1]['vitals']['slots'])")) >= 1
    eventually(lambda: not findings(shop, "task-stuck"), within=60)


@pytest.mark.full
def test_skipped_schedule_names_the_run_and_its_second_start_names_the_signal(project):
    schedule = '[schedules.stock]\ntask = "shop.fetch"\nargs = [true]\nevery = "1s"\noverlap = "skip"\n'
    shop = project(plan=f"{PLAN}concurrency = 1\n{schedule}", tasks=TASKS)
    # Beat starts last, because a run that begins before the recorder is listening is missing from the history.
    shop.start_celeriac("up", "--only", "web", "--only", "recorder").wait_for_log("ready:")
    shop.start_celeriac("beat")

    skipped = finding(shop, "schedule-skipped", "is still running")
    assert skipped["remedies"] == [{"action": "terminate", "target": skipped["facts"]["run"]}]
    assert findings(shop, "task-repeated") == []
    os.kill(int((shop.folder / "pid").read_text()), signal.SIGKILL)
    assert finding(shop, "task-repeated", "SIGKILL")["subject"] == skipped["subject"]


@pytest.mark.full
def test_leak_is_blamed_on_its_task_and_a_cache_is_not(project):
    shop = start(project, "concurrency = 1\n")
    run(shop, "fetch.delay().get(60)", "for _ in range(20): warm.delay().get(60)")
    wait_until_recorded(shop, 21)
    assert [found for found in findings(shop) if found["level"] == "trouble"] == []

    run(shop, "for _ in range(20): leak.delay().get(60), fetch.delay().get(60)")
    assert finding(shop, "memory-growing")["facts"]["task"] == "shop.leak"


@pytest.mark.full
def test_bad_deploy_is_explained_and_former_names_let_the_letters_run(project):
    shop = start(project)
    ids = run(
        shop,
        "app.send_task('shop.charge', ['a']), charge.delay(1, 'EUR')",
        "print(app.send_task('old.send_mail').id)",
        "print(chord([charge.s('a', 'EUR'), charge.s(2, 'EUR')], total.s()).delay().id)",
        "chord([charge.s(3, 'EUR') | send_mail.si(), send_mail.s()], fetch.si()).delay()",
    ).split()

    assert (
        "missing 1 required positional argument: 'currency'" in finding(shop, "signature-changed")["message"]
    )
    assert (
        'former_names = ["old.send_mail"] in [tasks."shop.send_mail"]' in finding(shop, "task-unknown")["fix"]
    )
    assert finding(shop, "chord-part-dead", "shop.total")["remedies"][0]["action"] == "replay"
    assert "has no len()" in finding(shop, "chord-part-dead", "shop.fetch")["message"]
    assert len(findings(shop, "signature-changed")) == 1
    stats = wait_until_recorded(shop, 7)
    assert "(unknown)" not in {task["task"] for task in stats["tasks"]}

    shop.close()
    shop.write("celeriac.toml", PLAN + '[tasks."shop.send_mail"]\nformer_names = ["old.send_mail"]\n')
    shop.start_celeriac("worker", "web")
    assert shop.celeriac("dead", "replay", "--task", "old.send_mail", "--yes").returncode == 0
    eventually(lambda: run(shop, f"print(app.AsyncResult('{ids[0]}').state)") == "SUCCESS", within=90)


@pytest.mark.full
def test_flood_names_the_parameter_that_identifies_the_tenant(project):
    shop = start(project, 'executor = "threads"\nconcurrency = 1\n')
    run(shop, "for n in range(400): report.delay('secret-co' if n % 20 else f'other-{n}', n, 'pdf')")

    found = finding(shop, "queue-flooded")
    assert 'key = "tenant"' in found["fix"]
    assert "secret-co" not in json.dumps(found)


@pytest.mark.full
def test_late_pool_is_sized_for_its_backlog(project):
    shop = start(project, 'executor = "threads"\nconcurrency = 2\n')
    run(shop, "for n in range(200): report.delay('a', n)")
    (advice,) = wait_until_recorded(shop, 10)["pools"]

    # Tasks of 1 s must start within 2 s. A slow sender spreads the burst out, which needs fewer slots.
    assert 8 <= advice["concurrency"] * advice["replicas"] <= 200
    assert "A queue is late" in advice["notes"][1]


@pytest.mark.full
@pytest.mark.parametrize("ahead_s", [600, -600])
def test_only_the_worker_with_a_wrong_clock_is_reported(project, redis_server, ahead_s):
    redis_server.flush()
    shop = project(plan=PLAN.replace("[records]", f'broker = "{redis_server.database(4)}"'), tasks=TASKS)
    shop.start_celeriac("worker", "web").wait_for_log("ready.")
    shop.write("ahead.py", f"import time\nnow = time.time\ntime.time = lambda: now() + {ahead_s}\n")
    command = "import ahead; from celeriac.cli.main import main; main()"
    shop.start("python", "-c", command, "worker", "web", "--replica", "2").wait_for_log("ready.")

    found = finding(shop, "worker-clock-skew")
    assert found["facts"]["ahead_s"] == pytest.approx(ahead_s, abs=30)
    assert "web-2@" in found["message"]
    assert "web-1@" not in found["message"]
