"""Celeriac, with `receive` and `tell`."""

import celeriac
from benchmarks.events import TIMEOUT_S, WAITING
from benchmarks.harness.ticks import tick

app = celeriac.create_app()


@app.task(name="await_payment")
def await_payment(number: int) -> None:
    celeriac.step("ask", tick, number)
    celeriac.receive("paid", key=number, timeout=TIMEOUT_S)
    celeriac.step("ship", tick, WAITING + number)


def start(number: int) -> None:
    await_payment.delay(number)


def report(number: int) -> None:
    celeriac.tell("paid", key=number, value=True)
