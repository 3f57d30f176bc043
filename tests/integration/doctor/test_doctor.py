"""`celeriac doctor` on running systems, both healthy and with real faults."""

import json
import os
import shutil
import signal
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from kombu import Connection
from redis import Redis

from applications.example import Example
from celeriac.doctor import select_rules
from celeriac.system.loops import BackgroundLoop
from servers.rabbitmq_server import running_rabbitmq
from servers.redis_server import free_port, running_redis
from support.project import Project, Running
from support.waiting import eventually

#: what the doctor may take besides importing the app, whatever hangs; the machine may be busy
AT_MOST_S = 20.0

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"

[queues.default]
[queues.low]

[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 1
[pools.slow]
queues = ["low"]
executor = "solo"
"""
SCHEDULED = """
[schedules.tick]
task = "shop.add"
every = "1s"
args = [1, 2]
"""
BROKER_API = """
[flower]
broker_api = "${BROKER_API}"
"""
SQLITE = "sqlite:///.celeriac/broker.db"
TASKS = """\
import time
from contextlib import ExitStack
from pathlib import Path

from celery import shared_task

@shared_task(name="shop.add")
def add(x, y):
    return x + y

@shared_task(name="shop.nap")
def nap(seconds):
    Path("napping").touch()
    time.sleep(seconds)
"""

PROJ = """\
from contextlib import ExitStack
from pathlib import Path

from celeriac.app import load_app
from celeriac.plan import read_plan

app = load_app(read_plan(Path("celeriac.toml")))
"""


def plan_text(broker: str = SQLITE, executor: str = "threads") -> str:
    return PLAN.format(broker=broker, executor=executor)


def asked(project: Project, *rules: str, anew: bool = False) -> dict[str, Any]:
    """Ask the doctor as a program does."""
    done = project.celeriac("doctor", *rules, "--json", anew=anew)
    told: dict[str, Any] = json.loads(done.stdout)
    assert done.returncode == (0 if told["ok"] else 1), done.stderr
    assert told["ok"] is all(it["level"] != "trouble" for it in told["findings"])
    return told


def names(told: dict[str, Any]) -> list[str]:
    return [it["rule"] for it in told["findings"]]


def finding(project: Project, rule: str, *rules: str, anew: bool = False) -> dict[str, Any]:
    """Run the doctor until it reports `rule` once. It skips a rule if a server or worker replies late."""

    def reported() -> dict[str, Any]:
        report = asked(project, *rules, anew=anew)
        assert names(report).count(rule) == 1, report
        return next(each for each in report["findings"] if each["rule"] == rule)

    return eventually(reported, every=0.2)


def wait_for_findings(project: Project, expected: list[str], *rules: str) -> None:
    """Run the doctor until it checks all its rules and reports exactly the expected ones."""

    def matches() -> bool:
        report = asked(project, *rules)
        assert (names(report), report["unjudged"]) == (expected, []), report
        return True

    eventually(matches, every=0.2)


def all_ready(project: Project) -> bool:
    up = json.loads(project.celeriac("status", "--json").stdout)["up"]
    return bool(up) and all(it["state"] == "ready" for it in up["processes"])


def start_worker(project: Project, pool: str) -> Running:
    worker = project.start_celeriac("worker", pool)
    worker.wait_for_log("ready.")
    return worker


@pytest.mark.full
def test_healthy_system_passes_every_rule(tmp_path: Path) -> None:
    """The most important one: no false alarm."""
    flights = Example("first-run", tmp_path / "flights", {})
    try:
        up = flights.start_celeriac("up")
        eventually(lambda: all_ready(flights), every=0.2)
        wait_for_findings(flights, [])
        summary = f"no problems ({len(select_rules(()))} rules checked"
        said = eventually(lambda: summary in (done := flights.celeriac("doctor")).stdout and done)
        assert (said.returncode, said.stderr) == (0, "")
        assert up.stop() == 0
        eventually(lambda: names(report := asked(flights)) == ["nothing-runs"] and report["ok"])
    finally:
        flights.close()


@pytest.mark.full
def test_healthy_system_with_beat_on_redis_has_no_findings(project, tmp_path: Path) -> None:
    (tmp_path / "redis").mkdir()
    with running_redis(tmp_path / "redis") as server:
        shop = project(plan=plan_text(server.url) + SCHEDULED, tasks=TASKS)
        shop.start_celeriac("up")
        eventually(lambda: all_ready(shop), every=0.2)
        wait_for_findings(shop, ["redis-unsaved"])
        with Redis.from_url(server.url) as client:
            client.config_set("appendonly", "yes")
            eventually(lambda: not client.info("persistence")["aof_rewrite_in_progress"])
        wait_for_findings(shop, [])


@pytest.mark.full(except_for=["refuses"])
@pytest.mark.parametrize("is_frozen", [False, True], ids=["refuses", "frozen"])
def test_unreachable_broker_is_reported_once(project, tmp_path: Path, is_frozen: bool, time_budget) -> None:
    (tmp_path / "redis").mkdir()
    with running_redis(tmp_path / "redis") as server:
        url = server.url if is_frozen else f"redis://:secret@127.0.0.1:{free_port()}/0"
        shop = project(plan=plan_text(url) + SCHEDULED, tasks=TASKS)
        os.kill(server.pid, signal.SIGSTOP)
        began = time.monotonic()
        told = asked(shop)
        time_budget(time.monotonic() - began, AT_MOST_S)
        os.kill(server.pid, signal.SIGCONT)
    time_budget(told["took_s"], 10)
    assert names(told) == ["broker-away"]
    assert "secret" not in str(told)
    assert {"queue-unread", "tasks-held", "redis-evicts"} <= {it["rule"] for it in told["unjudged"]}


def test_active_fast_paths_are_listed(project) -> None:
    shop = project(plan=plan_text(), tasks=TASKS, environ={"CELERIAC_SLOW_PATHS": "tracer"})
    active = asked(shop)["fast_paths"]
    assert "send" in active
    assert "tracer" not in active
    assert f"active fast paths: {', '.join(active)}\n" in shop.celeriac("doctor").stdout


@pytest.mark.full
def test_queue_without_a_worker_is_reported_until_one_starts(project) -> None:
    shop = project(plan=plan_text(), tasks=TASKS)
    shop.celeriac("send", "shop.add", "1", "2", "--queue", "low")
    start_worker(shop, "web")
    found = finding(shop, "queue-unread")
    assert (found["at"], found["facts"]["ready"]) == ("queue low", 1)
    assert found["fix"] == "start a worker for it: celeriac worker slow"
    start_worker(shop, "slow")
    eventually(lambda: asked(shop)["findings"] == [], every=0.2)


@pytest.mark.full
def test_tasks_held_by_a_dead_worker_are_reported_until_requeued(project) -> None:
    shop = project(plan=plan_text(), tasks=TASKS)
    worker = start_worker(shop, "web")
    shop.celeriac("send", "shop.nap", "600")
    eventually((shop.folder / "napping").exists)
    worker.signal_group(signal.SIGKILL)
    worker.wait()
    found = finding(shop, "tasks-held")
    assert (found["facts"]["process"], found["facts"]["holds"]) == (worker.pid, 1)
    assert "start any worker" in found["fix"]
    start_worker(shop, "slow")
    eventually(lambda: "tasks-held" not in names(asked(shop)), every=0.2)


@pytest.mark.full
def test_a_worker_that_was_stopped_by_a_signal_is_found(project) -> None:
    shop = project(plan=plan_text(), tasks=TASKS)
    worker = start_worker(shop, "web")
    assert "worker-hung" not in names(asked(shop))
    worker.signal(signal.SIGSTOP)
    found = finding(shop, "worker-hung", "worker-hung")
    worker.signal(signal.SIGCONT)
    assert f"process {worker.pid} is suspended" in found["message"]


@pytest.mark.full
def test_a_worker_that_runs_older_code_is_found_before_a_task_is_sent(project) -> None:
    shop = project(plan=plan_text(), tasks=TASKS)
    worker = start_worker(shop, "web")
    assert "worker-outdated" not in names(asked(shop))
    shop.write("shop_tasks.py", TASKS + '\n@shared_task(name="shop.new")\ndef new():\n    pass\n')
    found = finding(shop, "worker-outdated")
    assert "it does not know shop.new" in found["message"]
    worker.stop()
    start_worker(shop, "web")
    assert "worker-outdated" not in names(asked(shop))


@pytest.mark.full
def test_unknown_task_is_reported_from_its_dead_letter(project) -> None:
    shop = project(plan=plan_text(), tasks=TASKS)
    start_worker(shop, "web")
    shop.start_celeriac("recorder")
    shop.celeriac("send", "shop.gone", "--unchecked")
    found = eventually(
        lambda: [it for it in asked(shop)["findings"] if it["rule"] == "task-unknown"], every=0.2
    )
    assert "no worker knew shop.gone, which was sent once" in found[0]["message"]


@pytest.mark.full
def test_schedules_without_a_beat_are_reported_until_one_starts(project) -> None:
    shop = project(plan=plan_text() + SCHEDULED, tasks=TASKS)
    start_worker(shop, "web")
    start_worker(shop, "slow")
    assert "no beat is leading: tick is not being sent" in finding(shop, "beat-none")["message"]
    beat = shop.start_celeriac("beat")
    eventually(lambda: asked(shop)["findings"] == [], every=0.2)
    beat.signal_group(signal.SIGKILL)
    beat.wait()
    finding(shop, "beat-none")


@pytest.mark.full
def test_second_scheduler_is_reported_with_its_process(project) -> None:
    shop = project(plan=plan_text() + SCHEDULED, tasks=TASKS)
    shop.write("proj.py", PROJ)
    ours = [shop.start_celeriac("beat") for _ in range(2)]
    eventually(lambda: any("now leading" in each.log for each in ours))
    assert "beat-twice" not in names(asked(shop))
    alone = shop.start_celery("-A", "proj", "beat", "-S", "celery.beat:PersistentScheduler")
    found = eventually(
        lambda: [it for it in asked(shop)["findings"] if it["rule"] == "beat-twice"], every=0.2
    )
    assert [it["at"] for it in found] == [f"process {alone.pid}"]
    assert "scheduled tasks are duplicated" in found[0]["message"]


def test_an_import_that_fails_is_found_with_its_line(project) -> None:
    shop = project(plan=plan_text(), tasks=TASKS + "\nimport not_installed\n")
    found = finding(shop, "app-import")
    assert found["at"].endswith(f"shop_tasks.py:{len(TASKS.splitlines()) + 2}")
    assert "not_installed" in found["message"]
    # What needs no app is judged all the same.
    eventually(lambda: "queue-unread" not in [it["rule"] for it in asked(shop)["unjudged"]])


@pytest.mark.full
def test_hanging_import_times_out_and_names_its_line(project) -> None:
    shop = project(plan=plan_text(), tasks="import time\ntime.sleep(3600)\n")
    imports = "import celeriac.app, celeriac.cli.doctor as doctor"
    shop.write("sitecustomize.py", f"{imports}\ndoctor.IMPORT_TIMEOUT_S = 3.0\n")
    # On a slow machine, the timeout can expire before the import reaches that line.
    found = eventually(
        lambda: (it := finding(shop, "app-import", anew=True))["at"].endswith("shop_tasks.py:2") and it
    )
    assert "timed out after 3s" in found["message"]


def test_redis_near_its_limit_of_clients_is_reported(project, tmp_path: Path) -> None:
    folder = tmp_path / "redis"
    folder.mkdir()
    with running_redis(folder) as server, ExitStack() as stack:
        shop = project(plan=plan_text(server.url), tasks=TASKS)
        for _ in range(40):
            client = stack.enter_context(Redis.from_url(server.url))
            client.config_set("maxclients", 50)
        assert (
            "of 50 connections are in use"
            in finding(shop, "redis-connections", "redis-connections")["message"]
        )


def test_redis_settings_that_can_lose_tasks_are_reported(project, tmp_path: Path) -> None:
    folder = tmp_path / "redis"
    folder.mkdir()
    with running_redis(folder) as server, Redis.from_url(server.url) as client:
        shop = project(plan=plan_text(server.url), tasks=TASKS)
        rules = ("redis-evicts", "redis-full", "redis-unsaved", "redis-save-fails", "redis-read-only")
        wait_for_findings(shop, ["redis-unsaved"], *rules)
        client.config_set("maxmemory", "1gb")
        client.config_set("maxmemory-policy", "allkeys-lru")
        found = finding(shop, "redis-evicts", *rules)
        assert (found["facts"]["maxmemory_policy"], found["facts"]["maxmemory"]) == ("allkeys-lru", 2**30)
        client.config_set("maxmemory-policy", "noeviction")
        client.config_set("maxmemory", client.info("memory")["used_memory"] + 50_000)
        assert finding(shop, "redis-full", *rules)["level"] == "trouble"
        client.config_set("maxmemory", 0)
        client.config_set("min-replicas-to-write", 2)
        assert "2 more replicas" in finding(shop, "redis-read-only", *rules)["message"]
        client.config_set("min-replicas-to-write", 0)
        client.replicaof("127.0.0.1", client.connection_pool.connection_kwargs["port"])
        assert "read-only replica" in finding(shop, "redis-read-only", *rules)["message"]
        client.replicaof("NO", "ONE")
        shutil.rmtree(folder)  # where it would save
        client.bgsave()
        eventually(lambda: client.info("persistence")["rdb_last_bgsave_status"] == "err")
        assert "the last snapshot of Redis failed" in finding(shop, "redis-save-fails", *rules)["message"]


@pytest.mark.full
def test_redis_that_a_slow_script_keeps_blocking_is_trouble(project, tmp_path: Path) -> None:
    script = "local from = redis.call('TIME')[1] repeat until redis.call('TIME')[1] - from >= 2"
    with running_redis(tmp_path) as server, Redis.from_url(server.url) as client:
        shop = project(plan=plan_text(server.url), tasks=TASKS)
        wait_for_findings(shop, [], "redis-blocked")
        blocker = BackgroundLoop("blocker", lambda: client.eval(script, 0), 0.3)
        blocker.start()
        try:
            found = finding(shop, "redis-blocked", "redis-blocked")
        finally:
            blocker.stop(timeout_s=60)
        assert (found["level"], found["facts"]["command"]) == ("trouble", "EVAL")
        wait_for_findings(shop, [], "redis-blocked")


@pytest.mark.full
def test_rabbitmq_without_an_alarm_has_no_finding(project, rabbitmq_server) -> None:
    text = plan_text(rabbitmq_server.new_vhost()) + BROKER_API
    shop = project(plan=text, tasks=TASKS, environ={"BROKER_API": rabbitmq_server.api.removesuffix("/api/")})
    wait_for_findings(shop, [], "rabbitmq-alarm")
    shop.celeriac("send", "shop.add", "1", "2", "--queue", "low")
    assert finding(shop, "queue-unread")["facts"]["ready"] == 1
    shop.start_celeriac("up", *(word for each in ("web", "slow", "recorder") for word in ("--only", each)))
    eventually(lambda: all_ready(shop), every=0.2)
    wait_for_findings(shop, [])


def test_rabbitmq_queue_that_differs_from_the_plan_is_reported(project, rabbitmq_server) -> None:
    url = rabbitmq_server.new_vhost()
    shop = project(plan=plan_text(url), tasks=TASKS)
    assert asked(shop, "queue-differs")["findings"] == []
    with Connection(url) as connection:
        connection.default_channel.queue_declare("low", durable=True, auto_delete=False)
    found = finding(shop, "queue-differs", "queue-differs")
    assert (found["level"], found["facts"]["queue"]) == ("advice", "low")
    assert "inequivalent arg 'x-queue-type' for queue 'low'" in found["message"]


@pytest.mark.full
def test_rabbitmq_memory_alarm_is_reported(project, rabbitmq_server, tmp_path: Path) -> None:
    """The server of the session is there to skip, or fail, where none is installed."""
    folder = tmp_path / "rabbitmq"
    folder.mkdir()
    settings = "vm_memory_high_watermark.absolute = 1MB\n"
    with running_rabbitmq(folder, management=True, settings=settings) as server:
        text = plan_text(server.url) + BROKER_API
        shop = project(plan=text, tasks=TASKS, environ={"BROKER_API": server.api.removesuffix("/api/")})
        found = eventually(lambda: asked(shop, "rabbitmq-alarm")["findings"], every=0.2)
    assert (found[0]["level"], found[0]["facts"]["alarm"]) == ("trouble", "memory")
    assert found[0]["facts"]["bytes"] > found[0]["facts"]["limit"]


def test_unknown_rule_is_rejected_with_a_suggestion(project) -> None:
    done = project(plan=plan_text(), tasks=TASKS).celeriac("doctor", "queue-unraed")
    assert done.returncode == 2
    assert 'write "queue-unread"' in done.stderr
