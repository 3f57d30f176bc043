"""However often a resumable task is killed, no stored step runs again and no item is skipped.

A kill is SIGKILL to a process that is inside the task. Every 50th kills its whole worker, and the others only its slot.
"""

import itertools
import json
import os
import random
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest
from steps_workload import ITEMS, STEPS

from celeriac import create_app
from faults.redis_faults import FaultyRedis
from servers.postgres_server import DURABLE, running_postgres
from support.soak import scaled
from support.waiting import eventually

KILLS = scaled(1_000)
LOOPS = ("by-cursor", "by-position")
PLAN = """
[celeriac]
name = "soak"
imports = ["steps_workload"]
broker = "{url}"

[queues.default]

[pools.main]
queues = ["default"]
executor = "processes"
concurrency = {slots}
"""


class StepHistory:
    """Reads the lines that `steps_workload` has written, and checks each against the earlier ones."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self._file, self._rest = path.open("rb"), b""
        self.busy_pids: set[int] = set()
        self.finished: set[str] = set()
        self.stored: dict[tuple[str, str], str] = {}
        self.items: defaultdict[tuple[str, str], set[int]] = defaultdict(set)
        self.counts: Counter[str] = Counter()
        self.faults: dict[str, list[str]] = {
            "stored_steps_run_again": [],
            "values_changed": [],
            "items_skipped": [],
        }

    def refresh(self) -> StepHistory:
        *lines, self._rest = (self._rest + self._file.read()).split(b"\n")
        for line in lines:
            self.add(line.decode())
        return self

    def add(self, line: str) -> None:
        pid, key, event, name, value = line.split()
        self.counts[event] += 1
        if event in ("ran", "item") and (key, name) in self.stored:
            self.faults["stored_steps_run_again"].append(line)
        if event == "entered":
            self.busy_pids.add(int(pid))
        elif event == "left":
            self.busy_pids.discard(int(pid))
        elif event == "stored" and self.stored.setdefault((key, name), value) != value:
            self.faults["values_changed"].append(line)
        elif event == "item":
            self.items[key, name].add(int(value))
        elif event == "finished":
            self.finished.add(key)
        if event == "stored" and name in LOOPS:
            missing = set(range(ITEMS)) - self.items[key, name]
            self.faults["items_skipped"] += [f"{key} {name} {item}" for item in sorted(missing)]

    def close(self) -> None:
        self._file.close()


@pytest.mark.parametrize(
    ("lines", "fault"),
    [
        (["ran step-0 -", "stored step-0 a", "ran step-0 -"], "stored_steps_run_again"),
        (["stored step-0 a", "stored step-0 b"], "values_changed"),
        ([*(f"item by-cursor {item}" for item in range(1, ITEMS)), "stored by-cursor -"], "items_skipped"),
    ],
)
def test_history_finds_each_kind_of_fault(tmp_path, lines, fault):
    (tmp_path / "history").write_text("".join(f"1 call {line}\n" for line in lines))
    with closing(StepHistory(tmp_path / "history")) as history:
        assert [name for name, found in history.refresh().faults.items() if found] == [fault]


@pytest.fixture
def url(request, tmp_path) -> Iterator[str]:
    """The URL of a broker, which also holds the checkpoints and the results."""
    if request.param == "postgres":
        with running_postgres(DURABLE) as postgres:
            yield postgres.url
    elif request.param == "redis":
        redis = FaultyRedis(tmp_path)
        request.addfinalizer(redis.kill)
        yield redis.url
    else:
        yield f"sqlite:///{tmp_path}/broker.db"


@pytest.mark.full
@pytest.mark.parametrize(
    ("url", "kills", "workers", "slots"),
    [
        pytest.param("sqlite", 3, 1, 2, id="sample"),
        *(
            pytest.param(name, KILLS, 3, 4, id=name, marks=[pytest.mark.soak, pytest.mark.timeout(3600)])
            for name in ("sqlite", "redis", "postgres")
        ),
    ],
    indirect=["url"],
)
def test_no_stored_step_runs_again_and_no_item_is_skipped(
    url, kills, workers, slots, project, record_property
):
    shop = project(plan=PLAN.format(url=url, slots=slots))
    shop.write("steps_workload.py", Path(__file__).with_name("steps_workload.py").read_text())
    replicas, rng = itertools.count(1), random.Random(kills)

    def start_worker():
        return shop.start_celeriac("worker", "main", "--replica", str(next(replicas)))

    fleet = {worker.pid: worker for worker in (start_worker() for _ in range(workers))}
    sent, killed, replayed, progress_for_next_kill = {}, Counter(), 0, 0

    def replay_dead_letters():
        """A task that is killed three times without progress is a dead letter. Its replay must resume too."""
        nonlocal replayed
        done = shop.celeriac("dead", "replay", "--all", "--yes", "--json")
        assert done.returncode == 0, done.stdout + done.stderr
        replayed += len(json.loads(done.stdout or "{}").get("done", ()))

    def choose_victim():
        """Keep the workers busy, and return a slot that is running the task, and its worker."""
        history.refresh()
        for worker in fleet.values():
            if not worker.is_running():
                pytest.fail(f"a worker has exited with {worker.process.returncode}:\n{worker.log[-4000:]}")
        while len(sent) - len(history.finished) < workers * (2 * slots - 2):
            key = f"call-{len(sent)}"
            sent[key] = app.send_task("soak.resume", (key,))
        # Without this pause on a busy machine, each kill would hit a run that has only just begun.
        if history.busy_pids and history.counts["item"] + history.counts["stored"] >= progress_for_next_kill:
            pid = rng.choice(sorted(history.busy_pids))
            history.busy_pids.discard(pid)
            with suppress(ProcessLookupError):
                if worker := fleet.get(os.getsid(pid)):
                    return pid, worker
        if time.time() - (shop.folder / "history").stat().st_mtime > 2:
            # Every unfinished task may be a dead letter.
            replay_dead_letters()
        return None

    with (
        create_app(shop.folder / "celeriac.toml") as app,
        closing(StepHistory(shop.folder / "history")) as history,
    ):
        while killed.total() < kills:
            time.sleep(rng.uniform(0, 0.4))  # The random timing is the point of the test.
            pid, worker = eventually(choose_victim, within=120, every=0.01)
            progress_for_next_kill = history.counts["item"] + history.counts["stored"] + rng.randrange(40)
            if killed.total() % 50 == 25:
                worker.signal_group(signal.SIGKILL)
                fleet.pop(worker.pid).wait()
                replacement = start_worker()
                fleet[replacement.pid] = replacement
                killed["worker"] += 1
                replay_dead_letters()
            else:
                # A slot can enter the task again just before it is killed, and is then chosen once more.
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
                    killed["slot"] += 1

        def have_all_succeeded():
            before = history.counts.total()
            if len(history.refresh().finished) < len(sent):
                if history.counts.total() == before:
                    replay_dead_letters()
                return False
            return all(result.successful() for result in sent.values())

        eventually(have_all_succeeded, within=300, every=0.5)
        counts, items = history.counts, sum(map(len, history.items.values()))
        figures = {
            "kills": dict(killed),
            "tasks": len(sent),
            "runs_killed": counts["entered"] - counts["left"],
            "steps": STEPS * len(sent),
            "unstored_steps_run_again": counts["ran"] - STEPS * len(sent),
            "items": items,
            "items_repeated": counts["item"] - items,
            "dead_letters_replayed": replayed,
            **{name: len(found) for name, found in history.faults.items()},
        }
        for name, value in figures.items():
            record_property(name, value)
        print(figures)
        assert {name: found[:10] for name, found in history.faults.items() if found} == {}
        assert len(history.stored) == (STEPS + len(LOOPS)) * len(sent)
        assert items == ITEMS * len(LOOPS) * len(sent)
        assert figures["runs_killed"] > 0
    shop.close()
