"""The features that are measured. A case handles `count` items, and measures one block."""

import math
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from celery import group

import celeriac
from benchmarks.breadth import tasks
from benchmarks.breadth.meter import Meter
from benchmarks.breadth.tasks import app

_TIMEOUT_S = 60
_POLLS = 20
_operator = celeriac.Operator(app)


class Case(NamedTuple):
    """A row of the table. Expensive cases have a smaller `count`, so that each takes about a second."""

    heading: str
    count: int
    run: Callable[[Meter, int], None]


def send_each(task: str, meter: Meter, count: int, *, calls_per_key: int = 1, **options: object) -> None:
    customers = (meter.new_customers(math.ceil(count / calls_per_key)) * calls_per_key)[:count]
    with meter.measured():
        with meter.backlog():
            for customer in customers:
                app.tasks[task].apply_async((customer,), **options)
        meter.wait_for_runs(count)


def send_converted(meter: Meter, count: int) -> None:
    with meter.measured():
        with meter.backlog():
            for number in range(count):
                tasks.converted.delay({number: (1, 2)})
        meter.wait_for_runs(count)


def send_group(task: str, meter: Meter, count: int) -> None:
    calls = [app.tasks[task].s(customer) for customer in meter.new_customers(count)]
    with meter.measured():
        group(calls).delay()
        meter.wait_for_runs(count)


def merge_at_sender(meter: Meter, count: int) -> None:
    [customer] = meter.new_customers(1)
    with meter.measured():
        with meter.backlog():
            for _ in range(count):
                app.tasks["unique"].delay(customer)
        meter.wait_for_runs(1)


def merge_at_worker(meter: Meter, count: int) -> None:
    [customer] = meter.new_customers(1)
    with meter.measured():
        with meter.backlog():
            results = [app.send_task("unique", (customer,)) for _ in range(count)]
        for result in results:
            result.get(timeout=_TIMEOUT_S)
        meter.wait_for_runs(1)


def supersede(meter: Meter, count: int) -> None:
    customers = meter.new_customers(count)
    for customer in customers:
        app.tasks["superseding"].apply_async((customer,), countdown=3600)
    with meter.measured():
        for customer in customers:
            app.tasks["superseding"].delay(customer)
        meter.wait_for_runs(count)


def run_steps(meter: Meter, count: int) -> None:
    with meter.measured():
        tasks.run_steps.delay(count)
        meter.wait_for_runs(count)


def run_parent(task: str, meter: Meter, count: int, **arguments: object) -> None:
    with meter.measured():
        app.tasks[task].delay(count, **arguments)
        meter.wait_for_runs(1)


def receive(meter: Meter, count: int) -> None:
    customers = meter.new_customers(count)
    with meter.measured():
        for customer in customers:
            tasks.await_payment.delay(customer)
        meter.wait_for_runs(count)
        for customer in customers:
            celeriac.tell("paid", key=customer)
        meter.wait_for_runs(count)


def read_stream(meter: Meter, count: int) -> None:
    with meter.measured():
        list(celeriac.read_stream(tasks.write_values.delay(count).id, timeout=_TIMEOUT_S))
        meter.wait_for_runs(1)


def poll_progress(meter: Meter, count: int) -> None:
    parent = tasks.call_a_group.delay(count, "unread")
    _wait_until(lambda: getattr(_operator.progress(parent.id), "total", 0) == count)
    meter.wait_for_runs(0)
    with meter.measured():
        for _ in range(_POLLS):
            _operator.progress(parent.id)
    meter.figures = {name: value / _POLLS for name, value in meter.figures.items()}
    _operator.cancel(parent.id)
    meter.wait_for_runs(0)


def fail(meter: Meter, count: int) -> None:
    tasks.OUTAGE.touch()
    send_each("fragile", meter, count)
    _operator.discard(_wait_for_dead_letters(count))


def replay(meter: Meter, count: int) -> None:
    tasks.OUTAGE.touch()
    send_each("fragile", meter, count)
    tasks.OUTAGE.unlink()
    letter_ids = _wait_for_dead_letters(count)
    with meter.measured():
        _operator.replay(letter_ids)
        meter.wait_for_runs(count)


def cancel(task: str, meter: Meter, count: int, *, by_key: bool = False) -> None:
    [customer] = meter.new_customers(1)
    celeriac.send_many(app.tasks[task].s(customer).set(queue="unread") for _ in range(count))
    with meter.measured():
        _operator.cancel_matching(task, key=customer if by_key else None)
        meter.wait_for_runs(0)


def erase(meter: Meter, count: int) -> None:
    task_ids = [app.tasks["keyed"].delay(customer).id for customer in meter.new_customers(count)]
    meter.wait_for_runs(count)
    with meter.measured():
        _operator.erase(task_ids)


def set_schedules(meter: Meter, count: int) -> None:
    with meter.measured():
        for customer in meter.new_customers(count):
            _operator.set_schedule(
                customer, celeriac.Schedule(task="plain", cron="0 9 1 1 *", args=[customer])
            )


def _wait_for_dead_letters(count: int) -> list[str]:
    _wait_until(lambda: len(_operator.dead_letters(limit=count)) == count)
    return [letter.id for letter in _operator.dead_letters(limit=count)]


def _wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + _TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the worker has not prepared the case")
        time.sleep(0.1)


#: The first case is the unit of the others.
CASES = {
    "plain": Case("A plain task", 2000, partial(send_each, "plain")),
    "converted": Case("Arguments converted to their annotations", 1000, send_converted),
    "encrypted": Case("`encrypt`", 600, partial(send_each, "encrypted")),
    "early": Case("`acks_late=False`", 400, partial(send_each, "acked_early")),
    "countdown": Case("A countdown", 400, partial(send_each, "plain", countdown=0.5)),
    "unique": Case("`unique`", 200, partial(send_each, "unique")),
    "sender-merge": Case("A duplicate that its sender merges", 400, merge_at_sender),
    "worker-merge": Case("A duplicate that a worker merges", 100, merge_at_worker),
    "cancel-mode": Case(
        '`on_conflict = "cancel"`, without a conflict', 200, partial(send_each, "superseding")
    ),
    "supersede": Case("A call that cancels a waiting one", 50, supersede),
    "debounce": Case("`debounce`", 200, partial(send_each, "debounced")),
    "limit": Case("`concurrency`, reached", 200, partial(send_each, "limited")),
    "keyed-limit": Case(
        "`concurrency` for each key", 200, partial(send_each, "limited_by_key", calls_per_key=2)
    ),
    "ordered": Case("`ordered`", 200, partial(send_each, "ordered", calls_per_key=2)),
    "unfinished": Case(
        "`ordered` with a `concurrency` of 2", 200, partial(send_each, "unfinished", calls_per_key=4)
    ),
    "limits": Case(
        "Two shared limits, one with a `key`", 200, partial(send_each, "multi_limited", calls_per_key=2)
    ),
    "fair": Case("A `fair` limit", 200, partial(send_each, "fair", calls_per_key=2)),
    "rate": Case("A group under a `rate`", 400, partial(send_group, "rated")),
    "rates": Case("A group under named `rates`", 200, partial(send_group, "rated_by_name")),
    "breaker": Case("A closed breaker for each key", 400, partial(send_each, "guarded", calls_per_key=2)),
    "batch": Case("An item of a `batch`", 400, partial(send_each, "batched")),
    "step": Case("A `step`", 1000, run_steps),
    "call": Case("`call` in a row", 100, partial(run_parent, "call_in_a_row")),
    "loop": Case("`call` in `for_each`", 100, partial(run_parent, "call_in_a_loop")),
    "group": Case(
        "A child in a `call` of a group", 200, partial(run_parent, "call_a_group", queue="default")
    ),
    "receive": Case("`receive` and `tell`", 100, receive),
    "poll": Case("A round of `poll`", 100, partial(run_parent, "poll_in_rounds")),
    "stream": Case("A value of a stream", 400, read_stream),
    "progress": Case("`Operator.progress`, for each child", 400, poll_progress),
    "failure": Case("A failure and its dead letter", 200, fail),
    "replay": Case("A replay and its run", 100, replay),
    "cancel": Case("Cancelling a queued task", 1000, partial(cancel, "keyed")),
    "cancel-key": Case("Cancelling a blocked task by its key", 400, partial(cancel, "ordered", by_key=True)),
    "erase": Case("Erasing a finished task", 100, erase),
    "schedule": Case("`set_schedule`", 100, set_schedules),
}
