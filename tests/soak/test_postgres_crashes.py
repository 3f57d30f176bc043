"""The PostgreSQL broker loses no task while its workers are killed and its server crashes.

A worker kill is SIGKILL to the process group of a `celeriac worker`, up to 150 ms after it has started its first task.
A server crash is SIGKILL to the postmaster and all its children, followed by crash recovery. The operating system
keeps running, so this does not test the disk.
"""

import json
import sys
from collections import Counter
from functools import partial
from pathlib import Path

import psycopg
import pytest

from celeriac import create_app
from faults.kills import keys, lines
from servers.postgres_server import DURABLE, running_postgres
from support.project import Project
from support.waiting import eventually

PLAN = """
[celeriac]
name = "crash"
imports = ["crash_workload"]
broker = "${DATABASE_URL}"

[queues.default]
[queues.steady]

[pools]
solo = { queues = ["default"], executor = "solo" }
threads = { queues = ["default"], executor = "threads", concurrency = 4 }
processes = { queues = ["default"], executor = "processes", concurrency = 2 }
prefork = { queues = ["default"], executor = "prefork", concurrency = 2 }
steady = { queues = ["steady"], executor = "solo" }
"""


def pending_count(shop: Project) -> int:
    done = shop.celeriac("queues", "--json")
    assert done.returncode == 0, done.stderr
    queues = [queue for queue in json.loads(done.stdout)["queues"] if queue["name"] in ("default", "steady")]
    return sum(queue[state] or 0 for queue in queues for state in ("staged", "delayed", "ready", "unacked"))


def dead_letter_count(shop: Project) -> int:
    done = shop.celeriac("dead", "list", "--json", "--limit", "1000")
    assert done.returncode == 0, done.stderr
    return len(json.loads(done.stdout))


@pytest.mark.parametrize(
    ("workers", "kills", "crashes"),
    [(2, 6, 1), pytest.param(8, 1000, 50, marks=[pytest.mark.soak, pytest.mark.timeout(3600)])],
)
def test_no_task_is_lost_when_workers_are_killed_and_the_server_crashes(
    workers, kills, crashes, project, monkeypatch, record_property
):
    with running_postgres(DURABLE) as server:
        url = server.new_database()
        with psycopg.connect(url) as connection:
            connection.execute("CREATE TABLE orders (key text PRIMARY KEY)")
        monkeypatch.setenv("DATABASE_URL", url)
        shop = project(plan=PLAN)
        shop.write("crash_workload.py", Path(__file__).with_name("crash_workload.py").read_text())
        # This worker is never killed or restarted, so it has to recover from every crash by itself.
        steady = shop.start_celeriac("worker", "steady")
        sender, killer = (
            shop.start(sys.executable, "-c", f"import crash_workload; crash_workload.{call}")
            for call in ("run_sender()", f"run_killer({workers})")
        )

        def wait_for_lines(name: str, count: int) -> None:
            def has_more_than(before: int) -> bool:
                for process in (steady, sender, killer):
                    if not process.is_running():
                        pytest.fail(f"a process has exited:\n{process.log[-4000:]}")
                return len(lines(shop, name)) > before

            while (before := len(lines(shop, name))) < count:
                eventually(partial(has_more_than, before), within=100, every=0.1)

        for crash in range(1, crashes + 2):
            wait_for_lines("checked", len(lines(shop, "checked")) + 2)
            wait_for_lines("killed", kills * crash // (crashes + 1))
            if crash <= crashes:
                server.kill()
                server.start()
        shop.write("stop", "")
        assert sender.wait() == 0, sender.log
        assert killer.wait() == 0, killer.log

        shop.start_celeriac("worker", "threads")
        eventually(lambda: pending_count(shop) == 0, within=300, every=1)
        # A task that was running at three kills is a dead letter. That is not a loss if replaying it works.
        if replayed := dead_letter_count(shop):
            assert shop.celeriac("dead", "replay", "--all", "--yes").returncode == 0
            eventually(lambda: pending_count(shop) == 0, within=300, every=1)

        accepted = dict(line.split() for line in lines(shop, "accepted"))
        started, ended, rejected = (keys(shop, name) for name in ("started", "ended", "rejected"))
        with psycopg.connect(url) as connection:
            orders = {key for (key,) in connection.execute("SELECT key FROM orders")}
        with create_app(shop.folder / "celeriac.toml") as app:
            without_result = [
                key for key, task_id in accepted.items() if not app.AsyncResult(task_id).successful()
            ]
        failures = {
            # An order without an accepted task is a commit whose reply was lost in a crash.
            "lost": sorted((accepted.keys() | orders) - ended.keys()),
            "without_result": without_result,
            "ran_without_commit": [
                key for key in started if key.startswith(("commit", "rollback")) and key not in orders
            ],
            "rejected_but_ran": [key for key in started if key.partition(".")[0] in rejected],
            "workers_that_exited": [*lines(shop, "exited"), *([] if steady.is_running() else ["steady"])],
        }
        figures = {
            "worker_kills": dict(Counter(lines(shop, "killed"))),
            "server_crashes": crashes,
            "accepted": len(accepted),
            "rejected": len(rejected),
            "in_doubt": len(lines(shop, "in-doubt")),
            "interrupted_runs": (started - ended).total(),
            "ran_twice": sum(count > 1 for count in ended.values()),
            "dead_letters_replayed": replayed,
            **{name: len(examples) for name, examples in failures.items()},
        }
        for name, value in figures.items():
            record_property(name, value)
        print(figures)
        assert {name: examples[:10] for name, examples in failures.items() if examples} == {}
        assert {key.partition("-")[0] for key in accepted} == {
            "plain",
            "countdown",
            "batch",
            "commit",
            "steady",
        }
        shop.close()
