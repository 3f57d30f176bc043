"""Stock Celery, or Celeriac if the working directory has a plan."""

import os
from pathlib import Path

from celery import Celery, group

from benchmarks import latency

if Path("celeriac.toml").exists():
    from celeriac import create_app

    app = create_app()
else:
    app = Celery("tasks", broker=os.environ["BENCH_REDIS_URL"], backend=os.environ["BENCH_REDIS_URL"])

work = app.task(name="work")(latency.work)


def send(numbers: range) -> None:
    group([work.s(number) for number in numbers]).delay()
