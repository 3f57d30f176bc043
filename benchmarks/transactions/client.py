"""The site's process: `python -m benchmarks.transactions.client METHOD`, in a directory that may have a plan.

It prints its figures as JSON. No worker runs, so they are those of the sender alone.
"""

import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

import django
from celery import Celery
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction

from benchmarks.transactions import ship

_WARM_UP = 50
_MEASURED = 250


def set_up_site() -> Celery:
    """Create a site with one table, and return its app. The site uses Celeriac if the directory has a plan."""
    url = urlsplit(os.environ["BENCH_BROKER_URL"])
    database = {"NAME": url.path[1:], "USER": url.username, "HOST": url.hostname, "PORT": url.port}
    has_plan = Path("celeriac.toml").exists()
    settings.configure(
        BASE_DIR=Path.cwd(),
        INSTALLED_APPS=["celeriac.integrations.django"] if has_plan else [],
        DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}},
    )
    app = Celery(
        "site",
        broker=None if has_plan else os.environ["BENCH_REDIS_URL"],
        task_cls="celery.contrib.django.task:DjangoTask",
    )
    app.set_default()
    django.setup()
    if "BENCH_WITHOUT_OUTBOX" not in os.environ:
        call_command("migrate", verbosity=0)
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE orders (number integer)")
    return app


def measure(send: Callable[[int], object], count: int) -> tuple[float, float]:
    """Return the median duration and the mean CPU time of a transaction that inserts a row and sends, in ms."""
    durations_s = []
    cpu_before_s = time.process_time()
    for number in range(count):
        started_at = time.perf_counter()
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("INSERT INTO orders VALUES (%s)", [number])
            send(number)
        durations_s.append(time.perf_counter() - started_at)
    cpu_s = time.process_time() - cpu_before_s
    return 1000 * statistics.median(durations_s), 1000 * cpu_s / count


def main(method: str) -> None:
    """Print what a call adds to a transaction."""
    app = set_up_site()

    send = getattr(app.task(ship, ignore_result=True), method)
    measure(send, _WARM_UP)
    alone_ms, alone_cpu_ms = measure(lambda _: None, _MEASURED)
    total_ms, cpu_ms = measure(send, _MEASURED)
    with app.connection_for_write() as broker, broker.SimpleQueue(app.conf.task_default_queue) as queue:
        if queue.qsize() != _WARM_UP + _MEASURED:
            raise RuntimeError(f"the queue has {queue.qsize()} of {_WARM_UP + _MEASURED} tasks")
    print(
        json.dumps({"total_ms": total_ms, "added_ms": total_ms - alone_ms, "cpu_ms": cpu_ms - alone_cpu_ms})
    )


if __name__ == "__main__":
    main(sys.argv[1])
