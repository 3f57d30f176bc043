"""What a time limit or a termination does to a task's coroutine and to the commands that it has started."""

import os
import signal
from contextlib import closing
from uuid import uuid4

import psutil
import pytest
from celery import Celery

import celeriac
from support.project import Project
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
[queues.default]
[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 2
mingle = false
grace = "1s"
[letters]
after = 1
"""

TASKS = """\
import asyncio, os, subprocess, time
from datetime import timedelta
from pathlib import Path

import celeriac
from celeriac.errors import NotNow
from celery import shared_task
from celery.exceptions import SoftTimeLimitExceeded

IS_ASYNC = os.environ["EXECUTOR"] == "asyncio"

def sleeper(key, name, before=""):
    return f"sh -c '{before} echo $$ > {key}-{name}; exec sleep 600'"

def script(key):
    return "; ".join([
        f"({sleeper(key, 'orphan')} &)",
        f"({sleeper(key, 'stubborn', STUBBORN)} &)",
        f"env -i {sleeper(key, 'bare')} & {sleeper(key, 'child')}",
        "true",
    ])

STUBBORN = 'trap "" TERM;'

def start_daemon(key):
    subprocess.Popen(sleeper(key, "daemon"), shell=True, start_new_session=True)

if IS_ASYNC:
    @shared_task(name="shop.convert")
    async def convert(key, catches=False):
        start_daemon(key)
        try:
            await (await asyncio.create_subprocess_shell(script(key))).wait()
        except SoftTimeLimitExceeded:
            if not catches:
                raise
else:
    @shared_task(name="shop.convert")
    def convert(key, catches=False):
        start_daemon(key)
        try:
            subprocess.run(script(key), shell=True)
        except SoftTimeLimitExceeded:
            if not catches:
                raise

@shared_task(name="shop.launch")
async def launch(key):
    subprocess.Popen(sleeper(key, "helper"), shell=True)
    await asyncio.sleep(0.1)

@shared_task(name="shop.crash")
def crash(key):
    subprocess.Popen(sleeper(key, "child"), shell=True)
    while not Path(f"{key}-crash").exists():
        time.sleep(0.02)
    os._exit(1)

@shared_task(name="shop.tidy")
async def tidy():
    subtasks = []
    try:
        async with asyncio.TaskGroup() as group:
            subtasks.append(group.create_task(asyncio.sleep(600)))
    except* SoftTimeLimitExceeded:
        await asyncio.wait(subtasks)
    return subtasks[0].cancelled()

async def ask(key):
    if not Path(key).exists():
        Path(key).touch()
        raise NotNow("SHOP-1", "busy", wait=timedelta())
    return "answer"

@shared_task(name="shop.agent")
async def agent(key):
    async with asyncio.TaskGroup() as group:
        asked = [group.create_task(celeriac.astep(name, ask, key)) for name in "ab"]
    return [each.result() for each in asked]
"""
COMMANDS = ("child", "orphan", "stubborn", "bare")


class Shop:
    def __init__(self, folder, executor):
        self.executor, self.folder = executor, folder
        self.project = Project(
            folder, plan=PLAN.format(executor=executor), tasks=TASKS, environ={"EXECUTOR": executor}
        )
        self.worker = self.project.start_celeriac("worker", "web")
        self.app = celeriac.adopt(Celery("shop", set_as_current=False), folder / "celeriac.toml")
        self.app.conf.include = []
        self.worker.wait_for_log("ready.")
        self._seen = []

    def start(self, name, *args, **options):
        key = uuid4().hex
        return key, self.app.send_task(f"shop.{name}", [key, *args], **options)

    def process(self, key, name):
        """Wait for a command to start, and return it. Return None if it has already ended."""
        path = self.folder / f"{key}-{name}"
        pid = int(eventually(lambda: path.exists() and path.read_text().strip(), within=60))
        try:
            self._seen.append(psutil.Process(pid))
        except psutil.NoSuchProcess:
            return None
        return self._seen[-1]

    def wait_until_ended(self, key, names=COMMANDS):
        processes = {name: self.process(key, name) for name in names}
        eventually(lambda: not [name for name in names if is_running(processes[name])], within=60)

    def close(self):
        for process in filter(is_running, self._seen):
            process.kill()
        self.project.close()
        self.app.close()


def is_running(process):
    try:
        return process is not None and process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.fixture(
    scope="module",
    params=[
        "processes",
        "asyncio",
        *(pytest.param(name, marks=pytest.mark.full) for name in ("prefork", "gevent", "eventlet")),
    ],
)
def shop(request, tmp_path_factory):
    made = Shop(tmp_path_factory.mktemp(request.param), request.param)
    yield made
    made.close()


def require(shop, *executors):
    if shop.executor not in executors:
        pytest.skip(f"does not apply to {shop.executor}")


@pytest.mark.full(except_for=["processes"])
def test_hard_time_limit_ends_the_commands_of_the_task(shop):
    require(shop, "processes", "prefork", "asyncio", "gevent")
    key, _ = shop.start("convert", time_limit=3)
    daemon = shop.process(key, "daemon")
    shop.wait_until_ended(key)
    assert is_running(daemon)


@pytest.mark.full(except_for=["asyncio-True"])
@pytest.mark.parametrize("catches", [pytest.param(False, marks=pytest.mark.full), True])
def test_soft_time_limit_ends_only_the_commands_of_that_task(shop, catches):
    require(shop, "processes", "prefork", "asyncio")
    launches = [shop.start("launch") for _ in range(4)]
    helpers = [shop.process(key, "helper") for key, result in launches if result.get(60) is None]
    key, result = shop.start("convert", catches, soft_time_limit=3)
    daemon = shop.process(key, "daemon")
    shop.wait_until_ended(key)
    eventually(result.ready, within=60)
    assert result.state == ("SUCCESS" if catches else "FAILURE")
    assert all(map(is_running, [daemon, *helpers]))


@pytest.mark.parametrize("number", ["SIGTERM", pytest.param("SIGKILL", marks=pytest.mark.full)])
@pytest.mark.full(except_for=["processes-SIGTERM"])
def test_termination_ends_only_the_commands_of_that_task(shop, number):
    (key, result), (other_key, other) = shop.start("convert"), shop.start("convert")
    neighbours = [shop.process(other_key, name) for name in (*COMMANDS, "daemon")]
    assert all(is_running(shop.process(key, name)) for name in (*COMMANDS, "daemon"))
    result.revoke(terminate=True, signal=number)
    shop.wait_until_ended(key)
    assert all(map(is_running, neighbours))
    other.revoke(terminate=True)
    shop.wait_until_ended(other_key)


@pytest.mark.full(except_for=["asyncio"])
def test_slot_is_replaced_after_a_soft_limit_has_ended_its_commands(shop):
    require(shop, "processes", "prefork")
    key, result = shop.start("convert", True)
    slot = shop.process(key, "child").parent().parent()
    assert all(is_running(shop.process(key, name)) for name in (*COMMANDS, "daemon"))
    assert slot.ppid() == shop.worker.pid
    slot.send_signal(signal.SIGUSR1)
    assert result.get(60) is None
    eventually(lambda: not is_running(slot), within=60)


@pytest.mark.full(except_for=["processes"])
def test_crash_of_a_slot_ends_the_commands_of_its_task(shop):
    require(shop, "processes", "prefork")
    key, result = shop.start("crash")
    assert (
        os.getpgid(shop.process(key, "child").pid) == shop.worker.pid
    )  # A kill of the worker's group reaches it.
    (shop.folder / f"{key}-crash").touch()
    shop.wait_until_ended(key, ["child"])
    eventually(result.ready, within=60)


def test_coroutine_catches_its_soft_time_limit_and_can_await_its_clean_up(shop):
    require(shop, "processes", "prefork", "asyncio")
    assert shop.app.send_task("shop.tidy", soft_time_limit=1).get(60) is True


def test_step_in_a_task_group_can_defer_its_task(shop):
    _, result = shop.start("agent")
    assert result.get(60) == ["answer", "answer"]


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork", "asyncio", "gevent"])
def test_cold_shutdown_ends_the_commands_and_leaves_no_slot(tmp_path, executor):
    with closing(Shop(tmp_path, executor)) as shop:
        key, _ = shop.start("convert")
        assert all(is_running(shop.process(key, name)) for name in (*COMMANDS, "daemon"))
        slots = psutil.Process(shop.worker.pid).children() if executor in ("processes", "prefork") else []
        shop.worker.signal(signal.SIGQUIT)
        shop.wait_until_ended(key)
        shop.worker.wait()
        eventually(lambda: not any(map(is_running, slots)), within=60)
