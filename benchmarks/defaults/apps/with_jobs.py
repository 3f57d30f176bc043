"""Resumable tasks that wait for a child or an event. Only Celeriac has these workloads."""

import celeriac
from benchmarks.defaults import bodies


@celeriac.task
def increment(number: int) -> int:
    return bodies.increment(number)


@celeriac.task
def call_child(number: int) -> int:
    return bodies.increment(celeriac.call("child", increment.s(number)))


@celeriac.task
def await_payment(number: int) -> int:
    celeriac.step("ask", bodies.increment, number)
    celeriac.receive("paid", key=number, timeout="1h")
    return bodies.increment(number + 1)


def send_parent(number: int) -> None:
    call_child.delay(number)


def send_waiter(number: int) -> None:
    await_payment.delay(number)


def tell_waiter(number: int) -> None:
    celeriac.tell("paid", key=number - 1, value=True)
