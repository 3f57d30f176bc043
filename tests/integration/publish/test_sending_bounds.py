"""A task whose retry or callback is too large becomes a dead letter, and is not redelivered."""

from typing import Any

import pytest
from celery import chain

from celeriac import create_app
from support.project import PLAN
from support.waiting import eventually

TASKS = """\
from celery import shared_task

@shared_task(name="shop.grow", bind=True)
def grow(self, data):
    raise self.retry(args=("x" * 500_000,), countdown=0)

@shared_task(name="shop.give")
def give(size):
    return "x" * size
"""


@pytest.mark.parametrize("kind", ["a retry", "a callback"])
def test_task_with_an_oversized_retry_or_callback_becomes_a_dead_letter(project: Any, kind: str) -> None:
    made = project(plan=PLAN + '[sending]\nmax_size = "64KiB"\n', tasks=TASKS)
    app = create_app(made.folder / "celeriac.toml")
    worker = made.start_celeriac("worker", "web")
    if kind == "a retry":
        app.send_task("shop.grow", ("",))
    else:
        first = chain(app.signature("shop.give", (500_000,)), app.signature("shop.give")).apply_async().parent
        with pytest.raises(Exception, match="SEND-006"):
            first.get(timeout=60)
    eventually(lambda: "is now dead letter" in worker.log)
    assert app.send_task("shop.give", (3,)).get(timeout=60) == "xxx"
    assert worker.log.count("is now dead letter") == 1
