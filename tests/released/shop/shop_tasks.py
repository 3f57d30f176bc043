"""The tasks of an archived project. Each piece of work that must happen once adds a line to ran.txt."""

import logging
from pathlib import Path

from celery import group, shared_task

import celeriac


def record(line):
    with Path("ran.txt").open("a") as file:
        file.write(f"{line}\n")
    return line


def define(name):
    @shared_task(name=f"shop_tasks.{name}")
    def task(account, number):
        if number is None:
            raise ValueError("the number is missing")
        return record(f"{name} {account} {number}")

    return task


plain, paused, serial, ordered = map(define, ("plain", "paused", "serial", "ordered"))
limited, fair, metered, debounced = map(define, ("limited", "fair", "metered", "debounced"))
once, joined, replaced, again = map(define, ("once", "joined", "replaced", "again"))
guarded, paced, sealed = map(define, ("guarded", "paced", "sealed"))
capped, superseded, twice_limited = map(define, ("capped", "superseded", "twice_limited"))


@shared_task(acks_late=False)
def unrepeatable(value):
    return value


@shared_task
def double(value):
    return value * 2


@shared_task
def decline(number):
    raise ValueError(f"card {number} was declined")


@shared_task
def warn(account, text):
    logging.getLogger(__name__).warning(text)


@shared_task
def stream(values):
    for value in values:
        celeriac.write_stream(value)


@shared_task
def count(items, line):
    record(line)
    return len(items)


@shared_task
def batched(lines):
    return [record(line) for line in lines]


@shared_task
def sleeper():
    size = celeriac.step("size", lambda: (record("sleeper began"), 3))
    celeriac.for_each("pages", ["front", "back"], lambda page: record(f"sleeper printed {page}"))
    celeriac.sleep("dry", "60s")
    record("sleeper ended")
    return repr(size)


@shared_task
def receiver():
    def fetch(after):
        return [line for line in ("receiver read 1", "receiver read 2") if line > (after or "")]

    celeriac.for_each("lines", fetch, record, key=str)
    if not celeriac.patched("signature"):
        record("receiver lost its marker")
    answer = celeriac.receive("signed", key="contract")
    record("receiver ended")
    return answer


@shared_task
def chooser():
    celeriac.poll("stock", record, "chooser began", every="1h")
    event, value = celeriac.receive_first(["accepted", "declined"], key="offer")
    record("chooser ended")
    return [event, value]


@shared_task
def parent():
    celeriac.step("begin", record, "parent began")
    children = group(plain.s("child", 0), plain.s("child", 1).set(queue="unread"))
    values = celeriac.call("children", children)
    record("parent ended")
    return values


@shared_task
def gatherer():
    children = group(plain.s("gathered", None), plain.s("gathered", 1).set(queue="unread"))
    error, value = celeriac.call("children", children, return_exceptions=True)
    record("gatherer ended")
    return [type(error).__name__, value]
