"""Store one of everything, through public calls only, and list it in expected.json: `python fill.py STAGE`."""

import json
import os
import sys
import time
import tomllib
from pathlib import Path

import shop_tasks as tasks
import sqlalchemy
from celery import chord

import celeriac

#: Longer than a message may be, so it goes to the payload store.
LARGE_TEXT = "celeriac" * 40_000
CENTURY_S = 99 * 365 * 86_400
EXPECTED = Path("expected.json")

app = celeriac.create_app()
operator = celeriac.Operator(app)
expected = json.loads(EXPECTED.read_text())


def expect(result, line, value, *, is_held=False):
    """Note the line that an unfinished task will record, and its value. A held task waits for an operator."""
    expected["pending"][result.id] = {"kind": line.split()[0], "ran": line, "result": value, "held": is_held}
    return result


def send(task, account, number, *, is_held=False, **options):
    line = f"{task.name.removeprefix('shop_tasks.')} {account} {number}"
    return expect(task.apply_async((account, number), **options), line, line, is_held=is_held)


def finish(result):
    result.get(propagate=False)
    return result.id


def wait_until(condition):
    while not condition():
        time.sleep(0.2)


def store_finished_tasks():
    expected["results"] = {finish(tasks.double.delay(value)): value * 2 for value in [*range(50), LARGE_TEXT]}
    expected["results"][finish(tasks.sealed.delay("ann", 0))] = "sealed ann 0"
    expected["results"][finish(tasks.unrepeatable.delay("paid"))] = "paid"
    expected["chord"] = {finish(chord(map(tasks.double.s, range(8)))(tasks.count.s("first chord"))): 8}
    expected["failed"] = [finish(tasks.decline.delay(number)) for number in range(12)]
    finish(tasks.ordered.delay("bank", None))
    expected["letters"] = len(expected["failed"]) + 1
    expected["claims"] = {finish(tasks.once.delay("ann", 0)): [tasks.once.name, "ann", 0]}
    expected["logs"] = {finish(tasks.warn.delay("ben", "low on stock")): ["ben", "low on stock"]}
    values = ["text", {"page": 1}]
    expected["streams"] = {finish(tasks.stream.delay(values)): values}
    fields = {"cron": "30 6 29 2 *", "timezone": "Europe/Lisbon", "args": [4]}
    operator.set_schedule("leap-day", celeriac.Schedule(task=tasks.double.name, jitter="5m", **fields))
    expected["schedules"] = {"leap-day": fields}
    either = {**fields, "cron": "30 6 29 2 1", "days": "either"}
    operator.set_schedule("february", celeriac.Schedule(task=tasks.double.name, **either))
    expected["schedules"]["february"] = either


def store_failed_map():
    finish(tasks.plain.starmap([("mapped", 0), ("mapped", None)]).delay())
    expected["letters"] += 1


def store_discarded_call():
    task_id = finish(tasks.ordered.delay("reopened", None))
    wait_until(lambda: operator.dead_letters(task_id=task_id))
    (letter,) = operator.dead_letters(task_id=task_id)
    operator.discard(letter.id)


def store_unstored_outcome():
    # Only a plan that has used `after` records the outcome of a task without a result.
    finish(tasks.double.apply_async([0], after=[*expected["chord"]]))
    ignored = tasks.double.apply_async([0], ignore_result=True)
    finish(tasks.double.apply_async([0], after=ignored))
    expected["unstored"] = ignored.id


def store_started_tasks():
    parts = [tasks.plain.s("part", 0), tasks.plain.s("part", 1).set(queue="unread")]
    expect(chord(parts)(tasks.count.s("second chord")), "second chord", 2)
    expect(tasks.parent.delay(), "parent ended", ["plain child 0", "plain child 1"])
    expect(tasks.gatherer.delay(), "gatherer ended", ["ValueError", "plain gathered 1"])
    wait_until(lambda: any(letter.task == tasks.plain.name for letter in operator.dead_letters()))
    expected["letters"] += 1
    expected["also run"] = ["plain part 1", "plain child 1", "plain gathered 1"]
    expect(tasks.receiver.delay(), "receiver ended", {"by": "ann"}, is_held=True)
    expected["release"].append(["tell", "signed", "--key", "contract", "--value", '{"by": "ann"}'])
    expect(tasks.sleeper.delay(), "sleeper ended", "('sleeper began', 3)", is_held=True)
    expect(tasks.chooser.delay(), "chooser ended", ["declined", 7], is_held=True)
    expected["release"].append(["tell", "declined", "--key", "offer", "--value", "7"])
    last_lines = {"plain part 0", "plain child 0", "receiver read 2", "sleeper printed back", "chooser began"}
    wait_until(lambda: last_lines.issubset(Path("ran.txt").read_text().splitlines()))


def store_held_tasks():
    for number in range(3):
        send(tasks.paused, "ann", number, is_held=True)
        send(tasks.serial, "suspended", number, is_held=True)
        send(tasks.plain, "stopped", number, is_held=True, queue="stopped")
        send(tasks.ordered, "bank", number, is_held=True)
    expected["release"].append(["dead", "discard", "--task", tasks.ordered.name, "--yes"])
    expected["in order"].append("ordered bank")
    # The sleeper wakes up, and is blocked by its pause.
    wait_until(lambda: not any(it.ready + it.delayed for it in operator.queues() if it.name == "default"))


def store_open_breaker():
    finish(tasks.guarded.delay("ann", None))
    expected["letters"] += 1
    send(tasks.guarded, "ann", 0, is_held=True)
    expected["release"].append(["breakers", "--reset", "hooks", "--key", "ann"])
    # Another key's call runs, by which time the worker has also received the held one.
    finish(tasks.guarded.delay("ben", 0))


def store_waiting_errback():
    held = tasks.serial.si("suspended", 9)
    follower = tasks.plain.si("undo", 0)
    expect(held.freeze(), "serial suspended 9", "serial suspended 9", is_held=True)
    expect(follower.freeze(), "plain undo 0", "plain undo 0")
    finish(tasks.plain.apply_async(("undone", None), link_error=[held, follower]))
    expected["letters"] += 1


def store_deferred_map():
    lines = ["paced ann 0", "paced ann 1"]
    expect(tasks.paced.starmap([("ann", 0), ("ann", 1)]).delay(), lines[1], lines)
    wait_until(lambda: lines[0] in Path("ran.txt").read_text().splitlines())


def store_queued_tasks():
    waiting = [send(tasks.plain, "queued", number, queue="unread", priority=number) for number in range(10)]
    expected["waiting"] = [result.id for result in waiting]
    delayed = [tasks.double.apply_async([number], queue="unread", countdown=CENTURY_S) for number in range(5)]
    expected["delayed"] = [result.id for result in delayed]
    send(tasks.sealed, "ben", 0)
    expect(tasks.count.delay(LARGE_TEXT, "large argument"), "large argument", len(LARGE_TEXT))


def store_limited_tasks():
    for number in range(3):
        for task in (
            tasks.serial,
            tasks.fair,
            tasks.limited,
            tasks.metered,
            tasks.capped,
            tasks.twice_limited,
        ):
            send(task, "ann", number + 1)
            send(task, "ben", number + 1)
        send(tasks.ordered, "reopened", number)
    expected["in order"] += ["serial ann", "serial ben", "fair ann", "ordered reopened"]


def store_merged_tasks():
    expected["claims"][send(tasks.joined, "ann", 0).id] = [tasks.joined.name, "ann", 0]
    for task in (tasks.replaced, tasks.again, tasks.debounced):
        # Merged calls have one id, so only the last one's line is expected.
        for number in range(3):
            send(task, "ann", number)
    tasks.superseded.delay("ann", 0)
    send(tasks.superseded, "ann", 1)
    for batch in (["full 0", "full 1", "full 2"], ["partial 0", "partial 1"]):
        for line in batch:
            expect(tasks.batched.delay(line), line, batch)


def store_dependent_tasks():
    first = send(tasks.plain, "series", 0, queue="unread")
    predecessors = [send(tasks.plain, "series", 1, after=[first, *expected["chord"], expected["unstored"]])]
    for number, timeout in enumerate([None, "36000d"]):
        line = f"plain shipped {number}"
        result = celeriac.wait_for("shipped", key=7, then=tasks.plain.s("shipped", number), timeout=timeout)
        predecessors.append(expect(result, line, line, is_held=True))
    send(tasks.plain, "series", 2, is_held=True, after=predecessors)
    expected["release"].append(["tell", "shipped", "--key", "7"])
    expected["in order"].append("plain series")


def store_outbox_tasks():
    url = tomllib.loads(Path("celeriac.toml").read_text())["sending"]["outbox"]["database"]
    engine = sqlalchemy.create_engine(url.replace("postgresql://", "postgresql+psycopg://"))
    metadata = sqlalchemy.MetaData()
    celeriac.outbox_table(metadata)
    metadata.create_all(engine)
    connection = engine.connect()
    with celeriac.outbox(connection):
        send(tasks.plain, "outbox", 0)
        send(tasks.serial, "outbox", 0)
        send(tasks.joined, "outbox", 0)
    # SQLAlchemy's own commit would send the tasks.
    connection.connection.commit()


STAGES = {
    "running": [
        store_finished_tasks,
        store_discarded_call,
        store_unstored_outcome,
        store_started_tasks,
        store_failed_map,
    ],
    # The errback and the map wait for only a minute, so they come just before the workers stop.
    "paused": [store_held_tasks, store_open_breaker, store_waiting_errback, store_deferred_map],
    "stopped": [
        store_queued_tasks,
        store_limited_tasks,
        store_merged_tasks,
        store_dependent_tasks,
        store_outbox_tasks,
    ],
}

for store in STAGES[sys.argv[1]]:
    store()
EXPECTED.write_text(json.dumps(expected))
# Exit as a crashed process does, without sending what is left.
os._exit(0)
