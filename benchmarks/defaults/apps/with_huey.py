"""huey on Redis, as in its README."""

import os

from huey import RedisHuey
from huey.api import Result, chord

from benchmarks.defaults import bodies

huey = RedisHuey("bench", url=os.environ["BENCH_REDIS_URL"])

process_order = huey.task()(bodies.process_order)
increment = huey.task()(bodies.increment)
fail_once = huey.task(retries=1)(bodies.fail_once)


@huey.task()
def add_up(number: int, values: list[int]) -> int:
    return bodies.add_up(values, number)


def send_order(order: bodies.Order) -> Result:
    return process_order(order)


def send_chain(number: int) -> Result:
    *_, last = huey.enqueue(increment.s(number).then(increment).then(increment))
    return last


def send_chord(members: range) -> Result:
    return huey.enqueue(chord([increment.s(number) for number in members], add_up.s(members.stop))).callback


def send_flaky(number: int) -> Result:
    return fail_once(number)


def read_result(handle: Result) -> object:
    return handle.get(blocking=True, timeout=bodies.RESULT_TIMEOUT_S)
