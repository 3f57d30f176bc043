"""The memory of the notifier, the console and the recorder is level in the second half of a simulated day.

The three commands and a worker run on Redis, with the records on SQLite. Their clocks jump through the day in steps of
15 minutes. In each step the recorder receives that period's task events, the worker runs
two real tasks, the notifier checks once, and the console serves pages. At a scale of 30, the notifier checks
as often as on a real day.
"""

import random
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from uuid import uuid4

import httpx
import psutil
import pytest
from fast_clock import FastClock

import celeriac
from applications.console import BEARER, TOKEN
from celeriac.console.menu import ENTRIES
from celeriac.plan import read_plan
from celeriac.records import RunStore
from servers.http_receiver import running_http_receiver
from servers.redis_server import free_port, running_redis
from support.soak import scaled
from support.waiting import eventually

HOUR_S, DAY_S = 3600, 86_400
STEP_S = 86_400 // scaled(96)
STEPS = DAY_S // STEP_S
ROLES = ("notifier", "console", "recorder")
TASK_NAMES = [f"shop.job_{number}" for number in range(10)]
CALL_EVERY_S = 10
#: One task fails for the last half hour of every three hours, so each quarter of the day has the same incidents.
FAULT_EVERY_S, FAULT_S = 3 * HOUR_S, HOUR_S / 2
#: From the second quarter to the fourth. A process has about 600,000 blocks.
ALLOWED_GROWTH = {"peak RSS MiB": 3, "live blocks": 3000, "peak descriptors": 6, "peak threads": 6}
PLAN = """
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "threads"

[records]

[alerts]
notify = ["http://127.0.0.1:{port}/incidents"]
heartbeat = "http://127.0.0.1:{port}/heartbeat"
"""


def is_faulty_at(day_s: float) -> bool:
    return day_s % FAULT_EVERY_S >= FAULT_EVERY_S - FAULT_S


def events_of_call(at: float, is_faulty: bool, chance: random.Random) -> list[dict]:
    name, run_s = chance.choice(TASK_NAMES), chance.lognormvariate(-2, 0.5)
    call = {
        "uuid": str(uuid4()),
        "name": name,
        "queue": "default",
        "hostname": f"web-{chance.randint(1, 4)}@host",
        "retries": 0,
    }
    if is_faulty and name == TASK_NAMES[0]:
        end = {"type": "task-failed", "exception": f"OSError('no route to host {at}')", "traceback": "…"}
    else:
        end = {"type": "task-succeeded", "result": repr(at), "runtime": run_s}
    return [
        {**call, "type": "task-received", "timestamp": at, "sent_at": at - 0.01, "args": f"({at},)"},
        {**call, "type": "task-started", "timestamp": at + 0.01},
        {**call, **end, "timestamp": at + 0.01 + run_s},
    ]


def publish_events(app, events: list[dict]) -> None:
    with app.events.default_dispatcher() as dispatcher:
        exchange = dispatcher.exchange
        dispatcher.producer.publish(events, "task.multi", exchange=exchange, declare=[exchange])


def paths_to_visit(step: int, task_id: str, failed_id: str) -> Iterator[str]:
    """Yield a page of the menu, and one whose address has not been requested before."""
    yield list(ENTRIES)[step % len(ENTRIES)]
    yield [
        f"/tasks/{task_id}",
        f"/tasks?q={task_id[:8]}",
        f"/tasks/{failed_id}",
        f"/metrics?task={TASK_NAMES[step % len(TASK_NAMES)]}&period=live",
        f"/queues/default?visit={step}",
    ][step % 5]


class Day:
    """The running system, and the load of each step."""

    def __init__(self, project, folder: Path, stack: ExitStack) -> None:
        redis = stack.enter_context(running_redis(folder))
        self.receiver = stack.enter_context(running_http_receiver())
        shop = project(plan=PLAN.format(broker=redis.url, port=self.receiver.port))
        self.clock = clock = stack.enter_context(closing(FastClock(shop)))
        shop.environ["CELERIAC_CONSOLE_TOKEN"] = TOKEN
        address = f"127.0.0.1:{free_port()}"
        running = {"recorder": clock.start("recorder")}
        clock.start("worker", "web").wait_for_log("ready")
        running["notifier"] = clock.start("notifier")
        running["console"] = clock.start("console", "--address", address)
        running["console"].wait_for_log(address)
        eventually(self.count_checks)
        self.processes = {role: psutil.Process(running[role].pid) for role in ROLES}
        self.statuses: Counter[int] = Counter()
        plan = read_plan(shop.folder, environ={})
        self._app = stack.enter_context(celeriac.create_app(plan))
        self._runs = stack.enter_context(closing(RunStore(plan.state, plan.folder)))
        self._browser = stack.enter_context(
            httpx.Client(base_url=f"http://{address}", headers=BEARER, timeout=60)
        )
        self._chance = random.Random(0)

    def count_checks(self) -> int:
        return len(self.receiver.bodies("/heartbeat"))

    def run_step(self, step: int) -> None:
        began_at, events = self.clock.now(), []
        self.clock.jump(STEP_S)
        for offset_s in range(0, STEP_S, CALL_EVERY_S):
            events += events_of_call(
                began_at + offset_s, is_faulty_at(step * STEP_S + offset_s), self._chance
            )
        publish_events(self._app, events)
        self._app.send_task("shop.add", (step, 1), ignore_result=True)
        failed_id = self._app.send_task("shop.fail", (f"order {step}",), ignore_result=True).id
        task_id = events[-1]["uuid"]
        eventually(lambda: self._runs.get(task_id) and self._runs.get(failed_id), every=0.1)

        checks = self.count_checks()
        self.clock.run_loops()
        for path in paths_to_visit(step, task_id, failed_id):
            for accept in ("text/html", "application/json"):
                self.statuses[self._browser.get(path, headers={"accept": accept}).status_code] += 1
        eventually(lambda: self.count_checks() > checks, every=0.1)
        self.clock.wait_until_idle()

    def run_quarter(self, number: int) -> dict[tuple[str, str], float]:
        """Return each role's peaks after the steps, and its blocks at the end."""
        samples = defaultdict(list)
        for step in range(STEPS * number // 4, STEPS * (number + 1) // 4):
            self.run_step(step)
            for role, process in self.processes.items():
                samples[role, "peak RSS MiB"].append(round(process.memory_info().rss / 2**20, 1))
                samples[role, "peak descriptors"].append(process.num_fds())
                samples[role, "peak threads"].append(process.num_threads())
        blocks = self.clock.count_blocks()
        peaks = {key: max(values) for key, values in samples.items()}
        return peaks | {(role, "live blocks"): blocks[role] for role in ROLES}


@pytest.mark.soak
@pytest.mark.timeout(STEPS * 20 + 600)
def test_memory_is_level_over_a_simulated_day(project, tmp_path, record_property):
    with ExitStack() as stack:
        day = Day(project, tmp_path, stack)
        quarters = [day.run_quarter(number) for number in range(4)]
        cpu_s = {role: round(sum(process.cpu_times()[:2])) for role, process in day.processes.items()}
    figures = {key: [quarter[key] for quarter in quarters] for key in sorted(quarters[0])}
    notifications = len(day.receiver.bodies("/incidents"))
    record_property("step_s", STEP_S)
    record_property("recorded_calls", DAY_S // CALL_EVERY_S + 2 * STEPS)
    record_property("checks", day.count_checks())
    record_property("notifications", notifications)
    record_property("requests_by_status", dict(day.statuses))
    record_property("cpu_s", cpu_s)
    record_property("by_quarter", {f"{what}: {role}": values for (role, what), values in figures.items()})
    assert notifications > 1
    # On a busy machine, a page can time out.
    assert day.statuses.keys() <= {200, 503}
    assert day.statuses[200] > 0.9 * day.statuses.total()
    assert not {
        key: values for key, values in figures.items() if values[3] > values[1] + ALLOWED_GROWTH[key[1]]
    }
