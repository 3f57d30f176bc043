"""One project on several hosts. Each host reaches each server through its own faulty link."""

import json
import shutil
import subprocess
import sys
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy

import celeriac
from celeriac.app.deployment.releases import read_releases
from celeriac.records import RunStore
from celeriac.runtime import find_runtime
from faults.network_proxy import NetworkLink
from servers.redis_server import free_port
from support.project import Project, Running
from support.waiting import eventually

#: The default lease of a worker.
LEASE_S = 10
#: How long the test waits for anything. The promise of 30 s is measured, and `--timing` and the soak enforce it.
PATIENCE_S = 150
KINDS_OF_CALL = ("plain", "awaited", "delayed", "limited", "resumable", "streamed", "outbox")
COMMANDS = {
    "worker-a": ("celeriac", "worker", "all"),
    "worker-b": ("celeriac", "worker", "all", "--replica", "2"),
    "beat-a": ("celeriac", "beat"),
    "beat-b": ("celeriac", "beat"),
    "recorder": ("celeriac", "recorder"),
    "console": ("celeriac", "console"),
    "web": (sys.executable, "-c", "import network_workload; network_workload.run_web_process()"),
}
PLAN = """
[celeriac]
name = "shop"
imports = ["network_workload"]
broker = "{broker}"
results = "{store}"
coordination = "{coordination}"
state = "{records}"

[queues.default]

[pools.all]
queues = ["default"]
concurrency = 2

[tasks.limited]
concurrency = 1

[tasks.streamed]
rates = {{ tokens = "5/s" }}
cost = {{ tokens = "words" }}

[schedules.tick]
task = "tick"
every = "1s"

[records]

[console]
address = "127.0.0.1:{console_port}"

[sending.outbox]
database = "sqlite:///{shared}/shop.db"
"""
CONSOLE_TOKEN = "token-of-the-network-tests"
#: Preloaded into a host's processes, to shift their wall clock and nothing else.
WRONG_CLOCK = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <semaphore.h>
#include <stdlib.h>
#include <time.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    static long skew_s;
    if (!real) {
        skew_s = atol(getenv("NETWORK_TEST_SKEW"));
        real = dlsym(RTLD_NEXT, "clock_gettime");
    }
    int status = real(clock, now);
    now->tv_sec += clock == CLOCK_REALTIME ? skew_s : 0;
    return status;
}

/* A Python that was built for an old glibc computes its locks' deadlines from the wall clock. */
int sem_timedwait(sem_t *semaphore, const struct timespec *deadline) {
    struct timespec unshifted = *deadline;
    unshifted.tv_sec -= atol(getenv("NETWORK_TEST_SKEW"));
    return sem_clockwait(semaphore, CLOCK_REALTIME, &unshifted);
}
"""


class Host:
    """A folder, a process and its links to the broker, to the store of results and limits, and to the records."""

    def __init__(self, name: str, project: Project, links: Mapping[str, NetworkLink]) -> None:
        self.name, self.project, self.links = name, project, links
        self.start()

    def start(self) -> None:
        self.process: Running = self.project.start(*COMMANDS[self.name])

    def restart(self) -> None:
        self.project.close()
        self.start()

    def is_ready(self) -> bool:
        return self.project.celeriac("probe", "--ready").returncode == 0


class Deployment:
    """The hosts, and the history that their processes write without involving Celeriac."""

    #: The test's own app, which reaches the servers directly.
    app: Any
    runs: RunStore

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.console_port = free_port()
        self.hosts: dict[str, Host] = {}
        self._events: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
        self._bytes_read = 0

    def history(self, what: str, since: float = 0.0, host: str = "") -> list[dict[str, Any]]:
        with (self.folder / "history").open("rb") as history:
            history.seek(self._bytes_read)
            # The last line may be incomplete.
            for line in history.read().split(b"\n")[:-1]:
                self._bytes_read += len(line) + 1
                event = json.loads(line)
                self._events[event["what"]].append(event)
        return [
            event for event in self._events[what] if event["at"] > since and event["host"].startswith(host)
        ]

    def calls(self, what: str, since: float = 0.0) -> set[str]:
        return {event["call"] for event in self.history(what, since)}

    def releases(self) -> list[str]:
        return [release.name for release in read_releases(find_runtime(self.app).plan)]

    def wait_until(self, condition: Callable[[], Any], description: str) -> Any:
        try:
            return eventually(condition, within=PATIENCE_S, every=0.5)
        except AssertionError as error:
            logs = "".join(f"\n--- {name}\n{host.process.log[-2500:]}" for name, host in self.hosts.items())
            raise AssertionError(f"{description}: {error}{logs}") from None

    def wait_until_every_role_works(self) -> dict[str, float]:
        """Return how many seconds each role took to show that it works."""
        since, took_s = time.monotonic(), {}
        checks = {
            **{f"{kind} call": lambda kind=kind: self._has_run(kind, since) for kind in KINDS_OF_CALL},
            "result": lambda: self.history("received", since),
            "stream": lambda: self.history("followed", since),
            "schedule": lambda: self.history("scheduled", since) and self.history("ticked", since),
            "worker-a": lambda: self.history("ran", since, "worker-a"),
            "worker-b": lambda: self.history("ran", since, "worker-b"),
            "recorder": lambda: self._has_recorded(since),
            "console": self._is_console_showing_queues,
            "release": self.releases,
            "remote control": self._do_workers_answer,
        }

        def have_all_worked() -> bool:
            for role, check in checks.items():
                if role not in took_s and check():
                    took_s[role] = time.monotonic() - since
            assert took_s.keys() == checks.keys(), sorted(checks.keys() - took_s.keys())
            return True

        self.wait_until(have_all_worked, "not every role works")
        return took_s

    def _has_run(self, kind: str, since: float) -> bool:
        calls = self.calls("accepted", since) & self.calls("ran", since - 60)
        return any(call.startswith(kind) for call in calls)

    def _has_recorded(self, since: float) -> bool:
        task_ids = [event["task_id"] for event in self.history("ran", since) if "task_id" in event]
        return any(self.runs.get(task_id) for task_id in task_ids[:3] + task_ids[3:][-3:])

    def _is_console_showing_queues(self) -> bool:
        address = f"http://127.0.0.1:{self.console_port}/queues"
        headers = {"Accept": "application/json", "Authorization": f"Bearer {CONSOLE_TOKEN}"}
        request = urllib.request.Request(address, headers=headers)
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                request, timeout=30
            ) as reply:
                return '"default"' in reply.read().decode()
        except OSError:
            return False

    def _do_workers_answer(self) -> bool:
        # A pooled connection would outlive the test.
        with self.app.connection_for_write() as connection:
            return len(self.app.control.ping(timeout=2, limit=2, connection=connection)) == 2


@contextmanager
def running_deployment(
    folder: Path,
    servers: Mapping[str, str],
    skews_s: Mapping[str, int],
    names: tuple[str, ...] = (*COMMANDS,),
    coordination: str = "store",
) -> Iterator[Deployment]:
    """Start one process on each host.

    Args:
        folder: Holds the history, the outbox and each host's folder.
        servers: The URLs of "broker" and "store", and of "records" unless they are in a file.
        skews_s: The error of each host's clock, if it has one.
        names: The hosts to start.
        coordination: The link to the coordination store. With "broker", Redis parks and releases tasks itself.
    """
    urls = {"records": f"sqlite:///{folder}/records.db", **servers}
    deployment = Deployment(folder)
    (folder / "history").touch()
    _create_outbox(folder)
    clock = compile_wrong_clock(folder) if skews_s else None
    values = {"console_port": deployment.console_port, "shared": folder}
    with ExitStack() as stack:
        (folder / "celeriac.toml").write_text(
            PLAN.format(**urls, **values, coordination=urls[coordination]).replace('"network_workload"', "")
        )
        deployment.app = celeriac.create_app(folder / "celeriac.toml")
        stack.callback(deployment.app.close)
        deployment.runs = stack.enter_context(closing(RunStore(urls["records"], folder)))
        for name in names:
            links = {server: stack.enter_context(NetworkLink(url)) for server, url in servers.items()}
            environ = {"NETWORK_TEST_FOLDER": str(folder), "NETWORK_TEST_HOST": name, "C_FORCE_ROOT": "1"}
            environ["CELERIAC_CONSOLE_TOKEN"] = CONSOLE_TOKEN
            if name in skews_s:
                environ |= {"LD_PRELOAD": str(clock), "NETWORK_TEST_SKEW": str(skews_s[name])}
            plan = PLAN.format(
                **(urls | {server: link.url for server, link in links.items()}),
                **values,
                coordination=links[coordination].url,
            )
            project = stack.enter_context(closing(Project(folder / name, plan=plan, environ=environ)))
            shutil.copy(Path(__file__).with_name("network_workload.py"), project.folder)
            deployment.hosts[name] = Host(name, project, links)
        yield deployment


def _create_outbox(folder: Path) -> None:
    metadata, engine = sqlalchemy.MetaData(), sqlalchemy.create_engine(f"sqlite:///{folder}/shop.db")
    celeriac.outbox_table(metadata)
    metadata.create_all(engine)
    engine.dispose()


def compile_wrong_clock(folder: Path) -> Path:
    compiler, library = shutil.which("cc"), folder / "wrong_clock.so"
    if compiler is None or sys.platform != "linux":
        pytest.skip("wrong clocks need Linux and a C compiler")
    command = [compiler, "-shared", "-fPIC", "-x", "c", "-", "-o", str(library), "-ldl"]
    subprocess.run(command, input=WRONG_CLOCK, text=True, check=True)
    return library
