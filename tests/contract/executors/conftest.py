"""One real worker for each executor and each of Celeriac's transports, shared by all tests in this directory."""

import threading
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from amqp import NotFound
from celery import Celery

import celeriac
from celeriac.deadletters import Letter, letter_from_message
from celeriac.fast_paths.source_digests import slow_path_names
from support.loops import stopping_endless_loops
from support.project import Project
from support.waiting import eventually

WITHIN_S = 60.0
SLOTS = 4

PLAN = """\
[celeriac]
name = "conformance"
imports = ["shop_tasks"]
broker = "{broker}"
results = "{results}"
[queues.default]
[queues.spare]
[pools.web]
queues = ["default"]
executor = "{executor}"
{more}
[pools.other]
queues = ["spare"]
executor = "solo"
[letters]
after = 2
[celery]
worker_send_task_events = true
task_send_sent_event = true
result_extended = true
"""
PLAN += "worker_eta_task_limit = 2\n"


@dataclass(frozen=True)
class Executor:
    """An executor and its capabilities, which determine the tests that apply to it.

    `keeps` may contain "soft" and "hard" (time limits), "terminate" (stopping a running task), "parallel", and
    "crash" (the worker survives a task that kills its process).
    """

    name: str
    keeps: frozenset[str]

    @property
    def runs_coroutines(self) -> bool:
        """Whether the suite's tasks are coroutines on this executor."""
        return self.name == "asyncio"


EXECUTORS = (
    Executor("prefork", frozenset({"soft", "hard", "terminate", "parallel", "crash"})),
    Executor("processes", frozenset({"soft", "hard", "terminate", "parallel", "crash"})),
    Executor("threads", frozenset({"parallel"})),
    Executor("gevent", frozenset({"hard", "terminate", "parallel"})),
    Executor("solo", frozenset()),
    Executor("asyncio", frozenset({"soft", "hard", "terminate", "parallel"})),
)
TRANSPORTS = ("sqlite", "redis")
#: CI runs `processes`, which settles messages in its child processes, on every transport, and the others on one.
#: Only `processes` runs on RabbitMQ, where it has a transport of its own.
FULL_ONLY = {
    ("prefork", "sqlite"),
    ("threads", "redis"),
    ("gevent", "sqlite"),
    ("solo", "sqlite"),
    ("asyncio", "sqlite"),
}


class Events:
    """The task events of a worker and its senders, by task id."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self.seen: list[dict[str, Any]] = []
        self._listens = threading.Event()
        self._is_over = False
        self._thread = threading.Thread(target=self._listen, daemon=True)
        self._thread.start()
        assert self._listens.wait(WITHIN_S)

    def _listen(self) -> None:
        with self._app.connection_for_read() as first:
            receiver = self._app.events.Receiver(first, handlers={"*": self.seen.append})
            with receiver.consumer_context() as (connection, _, _):
                self._listens.set()
                while not self._is_over:
                    try:
                        connection.drain_events(timeout=0.2)
                    except TimeoutError:
                        continue

    def of(self, task_id: str) -> list[str]:
        return [each["type"] for each in list(self.seen) if each.get("uuid") == task_id]

    def failure_of(self, task_id: str) -> dict[str, Any]:
        """Wait for a task's `task-failed` event."""
        eventually(lambda: "task-failed" in self.of(task_id), within=WITHIN_S)
        return next(
            each for each in list(self.seen) if each.get("uuid") == task_id and each["type"] == "task-failed"
        )

    def close(self) -> None:
        self._is_over = True
        self._thread.join(60)


class Shop:
    """A worker for one pool, and the test's client app."""

    def __init__(self, folder: Path, executor: Executor, broker: str, results: str) -> None:
        self.executor = executor
        more = "" if executor.name == "solo" else f"concurrency = {SLOTS}"
        plan = PLAN.format(broker=broker, results=results, executor=executor.name, more=more)
        tasks = (Path(__file__).parent / "conformance_tasks.py").read_text()
        environ = {"CONFORMANCE_COROUTINES": "1" if executor.runs_coroutines else "0"}
        # A project does not inherit Celeriac's variables.
        environ["CELERIAC_SLOW_PATHS"] = ",".join(slow_path_names())
        self.project = Project(folder, plan=plan, tasks=tasks, environ=environ)
        # Sentry wraps the tracer, which turns off the fast one. SQLite's variants are bare, so that they cover that.
        self.is_typical = not broker.startswith("sqlite")
        if self.is_typical:
            self.project.make_typical()
        self.folder = folder
        self._letters: list[Letter] = []
        self.worker = self.project.start_celeriac("worker", "web")
        self.app = celeriac.adopt(Celery("conformance", set_as_current=False), folder / "celeriac.toml")
        # The tasks are not imported here; a client sends by name.
        self.app.conf.include = []
        self.events = Events(self.app)
        self.worker.wait_for_log("ready.", within=WITHIN_S)
        (self.node,) = eventually(lambda: self.app.control.ping(timeout=2, limit=1), within=WITHIN_S)[0]

    @property
    def is_on_rabbitmq(self) -> bool:
        return self.app.conf.broker_url.startswith("amqp")

    @property
    def keeps(self) -> frozenset[str]:
        return self.executor.keeps

    @property
    def slots(self) -> int:
        return SLOTS if "parallel" in self.keeps else 1

    def sig(self, name: str, *args: Any, **kwargs: Any) -> Any:
        return self.app.signature(f"shop.{name}", args=args, kwargs=kwargs)

    def send(self, name: str, *args: Any, **options: Any) -> Any:
        return self.sig(name, *args).apply_async(**options)

    def key(self) -> str:
        """Return a unique key for tasks that block until `end` is called."""
        return uuid4().hex

    def wait_until_running(self, key: str) -> None:
        eventually((self.folder / f"runs-{key}").exists, within=WITHIN_S)

    def end(self, key: str) -> None:
        """Unblock the tasks that are waiting on this key."""
        (self.folder / f"end-{key}").touch()

    def lines(self, name: str) -> list[list[str]]:
        """Return the lines that tasks, signals, hooks or requests have written, each as a list of words."""
        path = self.folder / name
        return [line.split(" ") for line in path.read_text().splitlines()] if path.exists() else []

    def told(self, name: str, task_id: str) -> list[str]:
        """Return the first word of each line that ends with this task id."""
        return [words[0] for words in self.lines(name) if words[-1] == task_id]

    def runs(self, task_id: str) -> int:
        return self.lines("runs").count([task_id])

    def letter_of(self, task_id: str) -> Letter:
        """Wait for a task's dead letter."""

        def found() -> Letter | None:
            self.drain_letters()
            return next((letter for letter in self._letters if letter.task_id == task_id), None)

        return eventually(found, within=WITHIN_S)

    def letters_of(self, task_id: str) -> list[Letter]:
        self.drain_letters()
        return [letter for letter in self._letters if letter.task_id == task_id]

    def drain_letters(self) -> None:
        # On RabbitMQ, the first dead letter declares the queue.
        with self.app.connection_for_read() as connection, suppress(NotFound):
            channel = connection.default_channel
            while (raw := channel.basic_get("celeriac.dead")) is not None:
                message = channel.message_to_python(raw)
                self._letters.append(letter_from_message(message))
                message.ack()

    def inspect(self, what: str, *args: Any) -> Any:
        """Query the worker, as `celery inspect` does."""

        def answered() -> Any:
            answers = getattr(self.app.control.inspect(destination=[self.node], timeout=5), what)(*args)
            return answers and (answers[self.node],)

        return eventually(answered, within=WITHIN_S)[0]

    def control(self, verb: str, *args: Any, **options: Any) -> Any:
        """Send a control command to the worker, and return its reply."""
        replies = getattr(self.app.control, verb)(
            *args, destination=[self.node], reply=True, timeout=WITHIN_S, **options
        )
        return replies[0][self.node]

    def is_idle(self) -> bool:
        """Return whether no task is queued, reserved or running."""
        with self.app.connection_for_read() as connection:
            waiting = connection.default_channel.queue_declare("default", passive=True).message_count
        return waiting == 0 and self.inspect("active") == []

    def close(self) -> None:
        self.events.close()
        self.project.close()
        self.app.close()


@pytest.fixture(
    scope="package",
    params=[
        pytest.param(
            (executor, transport), marks=[pytest.mark.full] * ((executor.name, transport) in FULL_ONLY)
        )
        for executor in EXECUTORS
        for transport in (*TRANSPORTS, *["rabbitmq"] * (executor.name == "processes"))
    ],
    ids=lambda param: f"{param[0].name}-{param[1]}",
)
def shop(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    """A worker for each executor and transport. A test must not leave any task behind."""
    executor, transport = request.param
    if executor.name == "gevent":
        pytest.importorskip("gevent")
    folder = tmp_path_factory.mktemp(f"{executor.name}-{transport}")
    if transport == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        broker, results = server.database(10), server.database(11)
    elif transport == "rabbitmq":
        broker, results = (
            request.getfixturevalue("rabbitmq_server").new_vhost(),
            "sqlite:///.celeriac/results.db",
        )
    else:
        broker, results = "sqlite:///.celeriac/broker.db", "sqlite:///.celeriac/results.db"
    # Closing the client app leaves its lease loop running, which would log errors once Redis has stopped.
    with stopping_endless_loops(frozenset({"lease"})):
        made = Shop(folder, executor, broker, results)
        yield made
        made.close()
