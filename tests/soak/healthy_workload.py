"""The tasks and the sender of a small, healthy shop. The tasks only sleep."""

import random
import time

import celeriac

BACKLOG_EVERY_S, BACKLOG_CALLS = 900, 150
LONG_EXPORT_EVERY_S, LONG_EXPORT_PAGES = 600, 100


def work(typical_s: float, spread: float = 0.5) -> None:
    time.sleep(min(typical_s * random.lognormvariate(0, spread), 15))


@celeriac.task(name="order")
def order() -> None:
    work(0.1)


@celeriac.task(name="thumbnail")
def thumbnail() -> None:
    work(0.6, spread=1.0)


@celeriac.task(name="webhook", bind=True)
def webhook(self) -> None:
    work(0.3)
    if not self.request.retries and random.random() < 0.05:
        raise self.retry(exc=ConnectionError("reset by peer"), countdown=5)


@celeriac.task(name="export", bind=True)
def export(self, pages: int) -> None:
    for page in range(pages):
        time.sleep(1)
        self.update_state(state="PROGRESS", meta={"page": page})


@celeriac.task(name="newsletter")
def newsletter() -> None:
    work(0.05)


@celeriac.task(name="tick")
def tick() -> None:
    work(0.2)


@celeriac.task(name="digest")
def digest() -> None:
    work(0.2)


@celeriac.task(name="fan_out")
def fan_out() -> None:
    for _ in range(40):
        digest.delay()


def send_calls() -> None:
    """Send about three calls a second, and now and then a backlog or a long export."""
    celeriac.create_app()
    calls = [order.s(), thumbnail.s(), webhook.s(), order.s().set(countdown=30), export.s(3)]
    rates = [1.4, 0.6, 0.6, 0.2, 0.1]
    backlog_at = export_at = time.monotonic() + 30
    while True:
        time.sleep(random.expovariate(sum(rates)))
        random.choices(calls, rates)[0].delay()
        if time.monotonic() >= backlog_at:
            backlog_at += BACKLOG_EVERY_S
            for _ in range(BACKLOG_CALLS):
                newsletter.delay()
        if time.monotonic() >= export_at:
            export_at += LONG_EXPORT_EVERY_S
            export.delay(LONG_EXPORT_PAGES)
