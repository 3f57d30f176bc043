"""The tasks of the endurance soak. Each run appends its number to the file `ran`."""

from __future__ import annotations

import os

from celery import shared_task

import celeriac


def record(number: int, key: str = "", fails: bool = False) -> int:
    descriptor = os.open("ran", os.O_WRONLY | os.O_APPEND)
    os.write(descriptor, b"%d\n" % number)
    os.close(descriptor)
    if fails:
        raise ValueError(number)
    return number


plain, limited, unique, rated, debounced = (
    shared_task(name=f"endure.{name}")(record)
    for name in ("plain", "limited", "unique", "rated", "debounced")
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
