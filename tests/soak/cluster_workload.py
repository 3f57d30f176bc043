"""The tasks and the sender of the RabbitMQ cluster soak. The test copies this module into its project."""

import time
from pathlib import Path

from celery import shared_task
from mixed_workload import record, send_calls, work

import celeriac

WEIGHTS = {"short": 70, "retrying": 12, "chain": 16, "slow": 2}
CALLS_PER_S = 10
LONGEST_DELAY_S = 30
#: The calls that run from before the first fault until after the last.
LONG_CALLS = (0, 1, 2)


@shared_task(name="soak.short")
def short(call):
    work("short", [call])


@shared_task(name="soak.slow")
def slow(call):
    work("slow", [call], wait=lambda: time.sleep(5))


@shared_task(name="soak.long")
def long(call):
    def wait_for_stop():
        while not Path("stop").exists():
            time.sleep(0.2)

    work("long", [call], wait=wait_for_stop)


@shared_task(name="soak.retrying", bind=True)
def retrying(self, call):
    work("retrying", [call], is_final=self.request.retries > 0)
    if not self.request.retries:
        raise self.retry(countdown=3)


def send(kind, calls, key, previous_id):
    # Nothing can be sent during an alarm, so only delayed tasks make workers retry and continue chains then.
    countdown = calls[0] % LONGEST_DELAY_S if calls[0] % 2 else None
    if kind == "chain":
        return (short.si(calls[0]).set(countdown=countdown) | short.si(calls[1])).apply_async()
    if kind == "retrying":
        return retrying.apply_async((calls[0],), countdown=countdown)
    return {"short": short, "slow": slow}[kind].delay(calls[0])


def send_long_calls():
    app = celeriac.create_app()
    app.finalize()
    for call in LONG_CALLS:
        record("sending", calls=[call], kind="long", key="")
        record("accepted", calls=[call], id=long.delay(call).id)


if __name__ == "__main__":
    send_long_calls()
    send_calls(len(LONG_CALLS), WEIGHTS, send, CALLS_PER_S)
