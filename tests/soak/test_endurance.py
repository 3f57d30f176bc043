"""After many mixed tasks and their retention periods, no store and no process has grown.

One worker, the recorder and the sender run throughout. Another worker is replaced regularly, alternately with SIGKILL
and SIGTERM. Results and history expire during the run. For the longer periods, the stored times are moved 32 days back.
"""

import gc
import itertools
import signal
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from uuid import uuid4

import endurance_workload as tasks
import psutil
import pytest
from celery import chord, group
from endurance_stores import Stores

import celeriac
from celeriac.records import DeadLetterStore, LetterFilter
from servers.postgres_server import running_postgres
from servers.redis_server import running_redis
from support.soak import scaled
from support.waiting import eventually

TASKS = scaled(200_000)
#: Each block has one of every kind of call, and is filled up with plain tasks.
BLOCK = 250
ROUNDS = max(4, TASKS // 2500)
ROUNDS_PER_REPLACEMENT = max(2, ROUNDS // 10)
#: The growth of a process that is allowed in the second half: caches fill, and pools have spare connections.
ALLOWED_GROWTH = {"memory_mb": 10, "descriptors": 12, "threads": 4}
#: Using a feature leaves a few entries for the whole plan.
ALLOWED_ENTRIES = 3
#: Metric files are merged once there are 16. One table holds the plan's four markers, which Redis keeps in four keys.
ALLOWED_BY_SUFFIX = {".book": 16, "celeriac_documents": 4}
PLAN = """
[celeriac]
name = "endurance"
imports = ["endurance_workload"]
broker = "{url}"
keep_audit = "30d"

[queues.default]

[pools.main]
queues = ["default"]
concurrency = 1

[tasks]
"endure.limited" = {{ concurrency = 1, key = "key" }}
"endure.unique" = {{ unique = {{ key = "key", until = "done" }}, key = "key" }}
"endure.rated" = {{ rate = "10/s", key = "key" }}
"endure.debounced" = {{ debounce = {{ key = "key", quiet = "100ms" }}, key = "key" }}
"endure.batched" = {{ batch = {{ size = 2 }} }}

[letters]
keep = "30d"

[records]
keep = "2m"

[metrics]

[celery]
result_expires = 120
"""


class Sender:
    """Sends numbered tasks, and remembers only those that have yet to run."""

    def __init__(self, app, ran) -> None:
        self._app, self._ran = app, ran
        self._numbers = itertools.count()
        self._unfinished: set[int] = set()
        self._partial_line = b""
        self.sent = self.failing = 0

    def new_number(self) -> int:
        self._unfinished.add(number := next(self._numbers))
        return number

    def send_round(self, blocks: int, size: int = BLOCK) -> None:
        self._app.control.revoke([task_id for _ in range(blocks) for task_id in self._send_block(size)])
        self.sent += blocks * size

    def _send_block(self, size: int) -> list[str]:
        """Send a block with a key of its own, and return the ids of the tasks to cancel."""
        new, plain, key, before = self.new_number, tasks.plain, uuid4().hex, len(self._unfinished)
        for task in (tasks.limited, tasks.limited, tasks.rated, tasks.rated):
            task.delay(new(), key)
        for task in (tasks.unique, tasks.debounced):
            task.delay(number := new(), key)
            task.delay(number, key)
        for task in (tasks.batched, tasks.batched, tasks.retried):
            task.delay(new())
        plain.apply_async((new(),), after=[plain.apply_async((new(),), countdown=0.2).id])
        celeriac.wait_for("paid", key=key, then=plain.si(new()))
        celeriac.tell("paid", key=key)
        tasks.stepped.delay(new(), False)
        tasks.parent.delay(new(), key)
        celeriac.tell("approved", key=key, value={"by": key})
        chord([plain.si(new()), plain.si(new())], plain.si(new())).delay()

        plain.delay(new(), fails=True)
        tasks.stepped.delay(new(), True)
        chord([plain.si(new()), plain.si(new(), fails=True)], plain.si(-1)).delay()
        self.failing += 3

        late = plain.si(-1).set(countdown=86_400)
        cancelled = [
            chord([plain.si(new()), late], plain.si(-1)).delay().parent.results[1],
            tasks.unique.apply_async((-1, f"{key}0"), countdown=86_400),
            celeriac.wait_for("never", key=key, then=plain.si(-1)),
        ]
        group([plain.si(new()) for _ in range(size - len(self._unfinished) + before)]).delay()
        return [result.id for result in cancelled]

    def count_unfinished(self) -> int:
        *lines, self._partial_line = (self._partial_line + self._ran.read()).split(b"\n")
        self._unfinished.difference_update(map(int, lines))
        return len(self._unfinished)


@pytest.fixture(params=["sqlite", "redis", "postgres"])
def url(request, tmp_path) -> Iterator[str]:
    if request.param == "sqlite":
        yield "sqlite:///.celeriac/broker.db?durability=relaxed"
    elif request.param == "redis":
        with running_redis(tmp_path) as server:
            yield server.url
    else:
        with running_postgres() as server:
            yield server.new_database()


def measure(processes: dict[str, psutil.Process]) -> dict[tuple[str, str], float]:
    gc.collect()
    return {
        (name, resource): value
        for name, process in processes.items()
        for resource, value in zip(
            ALLOWED_GROWTH,
            (process.memory_info().rss / 2**20, process.num_fds(), process.num_threads()),
            strict=True,
        )
    }


def cpu_seconds() -> float:
    total = 0.0
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


def excess(counts: Counter[str], initial: Counter[str]) -> dict[str, int]:
    def allowed(kind: str) -> int:
        exceptions = (count for suffix, count in ALLOWED_BY_SUFFIX.items() if kind.endswith(suffix))
        return next(exceptions, ALLOWED_ENTRIES)

    return {kind: count for kind, count in (counts - initial).items() if count > allowed(kind)}


def start_worker(shop, replica: int):
    worker = shop.start_celeriac("worker", "main", f"--replica={replica}")
    worker.wait_for_log(" ready")
    return worker


def run_rounds(shop, sender: Sender, lasting: dict[str, psutil.Process]) -> dict[tuple[str, str], float]:
    """Run all tasks, and return how much each lasting process has grown in the second half."""
    replaced, samples = start_worker(shop, 2), []
    for number in range(ROUNDS):
        sender.send_round(max(1, TASKS // ROUNDS // BLOCK))
        if number % ROUNDS_PER_REPLACEMENT == 0:
            if number // ROUNDS_PER_REPLACEMENT % 2:
                replaced.stop()
            else:
                replaced.signal_group(signal.SIGKILL)
                replaced.wait()
            replaced = start_worker(shop, 2)
        eventually(lambda: not sender.count_unfinished(), within=200, every=0.2)
        samples.append(measure(lasting))
    replaced.stop()
    first_half = samples[: ROUNDS // 2]
    return {
        key: round(last - max(sample[key] for sample in first_half), 1) for key, last in samples[-1].items()
    }


def wait_for_cleanup(stores: Stores, initial: Counter[str]) -> Counter[str]:
    """Return the counts when the stores are back to their initial size, or when the janitor has had enough time."""
    seen = []

    def is_clean() -> bool:
        seen.append(stores.count())
        return not excess(seen[-1], initial) and stores.largest_file_mb() < 8

    with suppress(AssertionError):
        eventually(is_clean, within=90 + TASKS / 500, every=2)
    return seen[-1]


@pytest.mark.soak
@pytest.mark.timeout(7200)
def test_nothing_keeps_growing(url, project, record_property):
    shop = project(plan=PLAN.format(url=url), tasks=None)
    shop.write("endurance_workload.py", Path(tasks.__file__).read_text())
    stores, ran = Stores(shop.folder / ".celeriac", url), shop.write("ran", "")
    with ExitStack() as stack:
        app = stack.enter_context(celeriac.create_app(shop.folder / "celeriac.toml"))
        app.set_current()
        letters = stack.enter_context(closing(DeadLetterStore(app.celeriac.plan.state, shop.folder)))
        sender = Sender(app, stack.enter_context(ran.open("rb")))
        recorder, worker = shop.start_celeriac("recorder"), start_worker(shop, 1)
        initial, cpu_s = stores.count(), cpu_seconds()
        lasting = {
            "sender": psutil.Process(),
            "recorder": psutil.Process(recorder.pid),
            **{f"worker {index}": process for index, process in enumerate(worker.family())},
        }
        growth = run_rounds(shop, sender, lasting)
        cpu_s = cpu_seconds() - cpu_s
        eventually(lambda: letters.count(LetterFilter()) >= sender.failing, within=200)
        eventually(lambda: not app.backend.chords.list_open_chords(), within=200)
        assert shop.celeriac("dead", "discard", "--all", "--yes", within=600).returncode == 0
        assert (worker.stop(), recorder.stop()) == (0, 0)

        after_run = stores.count()
        stores.age(32 * 86_400)
        shop.start_celeriac("recorder")
        start_worker(shop, 1)
        final = wait_for_cleanup(stores, initial)

    figures = {
        "tasks": sender.sent,
        "cpu_s": round(cpu_s),
        "entries": {
            "initially": initial.total(),
            "after_the_run": after_run.total(),
            "finally": final.total(),
        },
        "remaining": dict(final - initial),
        "growth": {" ".join(key): value for key, value in growth.items() if value > 0},
    }
    for name, value in figures.items():
        record_property(name, value)
    assert "-1" not in ran.read_text()
    assert excess(after_run, initial)
    assert not excess(final, initial)
    assert stores.largest_file_mb() < 8
    assert not {key: value for key, value in growth.items() if value > ALLOWED_GROWTH[key[1]]}
