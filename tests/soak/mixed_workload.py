"""The tasks and the sender of the mixed-workload soak. The test copies this module into its project.

Every process appends JSON lines to one history file, so the evidence does not depend on Celeriac.
"""

import json
import os
import random
import sys
import time
from pathlib import Path

from celery import chord, shared_task

import celeriac

#: How often each kind of call is sent, relative to the others.
WEIGHTS = {
    "plain": 20,
    "serial": 15,
    "shared": 10,
    "paced": 8,
    "batched": 15,
    "again": 6,
    "debounced": 6,
    "flaky": 5,
    "paged": 3,
    "delayed": 4,
    "dependent": 3,
    "chain": 3,
    "chord": 2,
}
CALLS_PER_S = 60


def record(event, **fields):
    line = json.dumps({"event": event, "at": time.time(), "group": os.getpgrp(), **fields}) + "\n"
    descriptor = os.open("history.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, line.encode())
    os.close(descriptor)


def work(task, calls, key="", is_final=True, wait=lambda: time.sleep(0.005)):
    run = os.urandom(8).hex()
    record("start", run=run, task=task, key=key, calls=calls)
    wait()
    record("end", run=run, is_final=is_final)


def define(name):
    @shared_task(name=f"soak.{name}")
    def task(call, key):
        work(name, [call], key)

    return task


TASKS = {name: define(name) for name in ("plain", "serial", "shared", "paced", "again", "debounced")}


@shared_task(name="soak.batched")
def batched(calls):
    work("batched", calls)


@shared_task(name="soak.flaky", bind=True)
def flaky(self, call, key):
    work("flaky", [call], key, is_final=self.request.retries > 0)
    if not self.request.retries:
        raise OSError("the first attempt always fails")


@shared_task(name="soak.paged", bind=True)
def paged(self, call, key, page=0):
    work("paged", [call], key, is_final=page == 2)
    if page < 2:
        self.replace(paged.si(call, key, page + 1))


def send(kind, calls, key, previous_id):
    serial = TASKS["serial"]
    match kind:
        case "batched":
            return batched.delay(calls[0])
        case "flaky" | "paged":
            return {"flaky": flaky, "paged": paged}[kind].delay(calls[0], key)
        case "delayed":
            return serial.apply_async((calls[0], key), countdown=2)
        case "dependent":
            return TASKS["shared"].apply_async((calls[0], key), after=[previous_id] if previous_id else [])
        case "chain":
            return (serial.si(calls[0], key) | TASKS["shared"].si(calls[1], key)).apply_async()
        case "chord":
            header = [TASKS["shared"].si(call, key) for call in calls[:-1]]
            return chord(header, serial.si(calls[-1], key)).apply_async()
    return TASKS[kind].delay(calls[0], key)


def send_calls(first, weights=WEIGHTS, send=send, calls_per_s=CALLS_PER_S):
    """Send calls, numbered from `first`, until the process is killed or the file `stop` exists."""
    app = celeriac.create_app()
    app.finalize()
    rng, number, previous_id = random.Random(first), first, None
    while not Path("stop").exists():
        [kind] = rng.choices(list(weights), list(weights.values()))
        calls = list(range(number, number + {"chain": 2, "chord": 3}.get(kind, 1)))
        key, number, began = f"key-{rng.randrange(20)}", calls[-1] + 1, time.monotonic()
        record("sending", calls=calls, kind=kind, key=key)
        try:
            result = send(kind, calls, key, previous_id)
        except Exception as error:
            record(
                "rejected" if "Nothing was sent" in str(error) else "in doubt", calls=calls, error=repr(error)
            )
            time.sleep(0.5)
        else:
            record("accepted", calls=calls, id=result.id)
            previous_id = result.id if kind == "plain" else previous_id
        time.sleep(max(len(calls) / calls_per_s - (time.monotonic() - began), 0))


if __name__ == "__main__":
    send_calls(int(sys.argv[1]))
