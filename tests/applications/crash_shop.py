"""A project with default settings whose tasks kill workers, wait at gates and record what they do."""

from collections.abc import Callable
from contextlib import suppress

import psutil
import pytest
from amqp.exceptions import InternalError

from celeriac import create_app, read_plan
from celeriac.message import TaskMessage, wire
from celeriac.transports.registry import driver_of
from celeriac.worker.run_log import run_ids_key
from faults.kills import keys
from support.project import Project, Running
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "{results}"

[queues.default]
{queue}

[pools.main]
queues = ["default"]
concurrency = {concurrency}
{pool}
"""
TASKS = """\
import logging, os, signal, time
from pathlib import Path
import celeriac

logging.getLogger("celery.worker.strategy").setLevel("INFO")  # Tests read the "received" lines.

def note(name, key):
    with open(name, "ab", buffering=0) as history:
        history.write(f"{key}\\n".encode())

def wait_for(gate):
    while gate and not Path(gate).exists():
        time.sleep(0.05)

@celeriac.task(name="work")
def work(key, seconds=0.0, gate=""):
    note("started", key)
    try:
        wait_for(gate)
        time.sleep(seconds)
    finally:
        note("left", key)
    note("ended", key)
    return key

@celeriac.task(name="killer")
def killer(key, seconds=0.0):
    note("started", key)
    time.sleep(seconds)
    os.killpg(0, signal.SIGKILL)

@celeriac.task(name="flaky", bind=True)
def flaky(self, key, gate=""):
    note("started", key)
    wait_for(gate)
    if not self.request.retries:
        raise self.retry(countdown=0)
    note("ended", key)

@celeriac.task(name="replaced", bind=True)
def replaced(self, key, gate=""):
    note("started", key)
    wait_for(gate)
    return self.replace(work.si("one") | work.si("two"))

@celeriac.task(name="broken")
def broken(key, gate=""):
    note("started", key)
    wait_for(gate)
    raise ValueError(key)
"""


def named_call(task_id: str) -> dict[str, str]:
    """Return the headers for `send_task` with which a test can find the call's run ids."""
    return {wire.CALL: task_id}


def run_ids_key_of(task_id: str) -> str:
    return run_ids_key(TaskMessage(headers={"id": task_id, **named_call(task_id)}))


def broker_url(name: str, request: pytest.FixtureRequest) -> str:
    """Return the URL of an empty broker."""
    if name == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        return server.url
    if name == "postgres":
        return request.getfixturevalue("postgres_url")
    if name == "rabbitmq":
        return request.getfixturevalue("rabbitmq_server").new_vhost()
    return "sqlite:///broker.db"


class CrashShop:
    """The project, and an app that sends its tasks."""

    def __init__(
        self,
        project: Callable[..., Project],
        broker: str,
        concurrency: int = 4,
        pool: str = "",
        queue: str = "",
        results: str = "sqlite:///results.db",
    ) -> None:
        plan = PLAN.format(broker=broker, concurrency=concurrency, pool=pool, queue=queue, results=results)
        self.project = project(plan=plan, tasks=TASKS)
        self.app = create_app(read_plan(self.project.folder / "celeriac.toml"))
        self._letters: dict[str, str] = {}

    def send(self, name: str, key: str, **arguments):
        headers = named_call(key) if key == "long" else {}
        return self.app.send_task(name, (key,), arguments, task_id=key, headers=headers)

    def start_worker(self, replica: int = 1) -> Running:
        return self.project.start_celeriac("worker", "main", "--replica", str(replica))

    def keep_a_worker_until(self, is_done: Callable[[], object], within: float = 400) -> None:
        """Replace the worker whenever it has died."""
        workers = [self.start_worker()]

        def check() -> object:
            if not workers[-1].is_running():
                workers.append(self.start_worker())
            return is_done()

        eventually(check, within=within, every=0.2)

    def count(self, event: str):
        """Count the lines of "started", "left" or "ended" by key."""
        return keys(self.project, event)

    def run_ids(self, task_id: str) -> set[str]:
        with self.app.connection_for_write() as connection:
            return driver_of(connection).run_id_store(connection).read("default", run_ids_key_of(task_id))

    def dead_letters(self) -> dict[str, str]:
        """Return the reason of each dead letter so far, by task id."""
        # RabbitMQ responds with an internal error while a worker is creating the quorum queue.
        with (
            self.app.connection_for_read() as connection,
            suppress(InternalError, *connection.channel_errors),
        ):
            while (message := connection.default_channel.basic_get("celeriac.dead", no_ack=True)) is not None:
                letter = TaskMessage(headers=message.headers)
                self._letters[letter.id] = letter.death["reason"]
        return self._letters


def kill_whole_worker(worker: Running) -> None:
    """Kill all of a worker's processes, as the end of its container does."""
    for process in worker.family():
        with suppress(psutil.NoSuchProcess):
            process.kill()
    worker.wait()
