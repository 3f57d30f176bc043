"""The task of the resumable-task soak, which copies this module into its project.

It appends what it does to a plain file, so the evidence does not depend on Celeriac or on its stores.
"""

import os
import time
from uuid import uuid4

from celery import shared_task

import celeriac

#: Each loop lasts longer than the second after which its cursor is stored.
STEPS, ITEMS, ITEM_S = 6, 60, 0.025


def record(key, event, name="-", value="-"):
    with open("history", "ab", buffering=0) as file:  # noqa: PTH123 - one write keeps concurrent lines intact
        file.write(f"{os.getpid()} {key} {event} {name} {value}\n".encode())


def work(key, name):
    record(key, "ran", name)
    time.sleep(0.05)
    # The values are large enough to be moved out of the journal's head.
    return [uuid4().hex, "x" * 1500]


def run_steps(key, numbers):
    for number in numbers:
        name = f"step-{number}"
        record(key, "stored", name, celeriac.step(name, work, key, name)[0])


def run_loop(key, name, items, item_key=None):
    def handle(item):
        time.sleep(ITEM_S)
        record(key, "item", name, item)

    celeriac.for_each(name, items, handle, key=item_key)
    record(key, "stored", name)


def read_after(cursor):
    return range(0 if cursor is None else cursor + 1, ITEMS)


@shared_task(name="soak.resume")
def resume(key):
    record(key, "entered")
    try:
        run_steps(key, range(STEPS // 2))
        run_loop(key, "by-cursor", read_after, item_key=int)
        celeriac.sleep("rest", 0.2)
        run_loop(key, "by-position", range(ITEMS))
        run_steps(key, range(STEPS // 2, STEPS))
        record(key, "finished")
    finally:
        record(key, "left")
    return key
