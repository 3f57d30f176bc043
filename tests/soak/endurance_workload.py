"""The tasks of the endurance soak. Each run appends its number to the file `ran`."""

import os

from celery import group, shared_task
from celery.utils.log import get_task_logger

import celeriac


def record(number: int, key: str = "", fails: bool = False) -> int:
    descriptor = os.open("ran", os.O_WRONLY | os.O_APPEND)
    os.write(descriptor, b"%d\n" % number)
    os.close(descriptor)
    if fails:
        raise ValueError(number)
    return number


plain, limited, unique, rated, debounced, ordered, secret = (
    shared_task(name=f"endure.{name}")(record)
    for name in ("plain", "limited", "unique", "rated", "debounced", "ordered", "secret")
)


@shared_task(name="endure.batched")
def batched(numbers: list[int]) -> None:
    for number in numbers:
        record(number)


@shared_task(name="endure.retried", bind=True)
def retried(self, number: int) -> None:
    if not self.request.retries:
        raise self.retry(countdown=0.1)
    record(number)


@shared_task(name="endure.stepped")
def stepped(number: int, fails: bool) -> None:
    celeriac.step("first", str, number)
    record(number, fails=fails)


@shared_task(name="endure.parent")
def parent(number: int, key: str) -> None:
    celeriac.call("children", group(chatty.s(key) for _ in range(3)))
    celeriac.sleep("rest", 0.5)
    assert celeriac.receive("approved", key=key) == {"by": key}
    record(number)


@shared_task(name="endure.chatty")
def chatty(text: str) -> str:
    get_task_logger(__name__).info("writing %d characters", len(text))
    celeriac.write_stream(text[:100])
    return text
