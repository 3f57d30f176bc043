"""A process that only sends plain tasks does not pay for the imports of workers, operators and other stores."""

import subprocess
import sys
from pathlib import Path

from servers.redis_server import RedisServer

SEND = """
import sys
import celeriac

app = celeriac.create_app(celeriac.Plan(broker=sys.argv[1], results=sys.argv[1]))

@app.task(name="shop.ship")
def ship():
    pass

ship.delay()
ship.apply_async(countdown=1, headers={"tenant": "a"})
app.send_task("shop.ship")
print(*sys.modules)
"""
#: Modules that a sender omits, and that a pool process may need.
PRELOADED_BY_WORKERS = {
    "celeriac.flow.control",
    "celeriac.pending.results",
    "celeriac.publish.draining",
    "celeriac.records",
    "celeriac.schedule",
    "celeriac.steps.runs.current",
    "celeriac.streams",
    "celeriac.tasks.running",
}
#: The number of Celeriac's own modules that these sends may load, with a margin of about 5%.
MODULE_BUDGET = 330
UNUSED_PACKAGES = {
    *(
        "alembic",
        "boto3",
        "jinja2",
        "prometheus_client",
        "psycopg",
        "rich",
        "ruamel",
        "sqlalchemy",
        "starlette",
    ),
    *PRELOADED_BY_WORKERS,
    "celeriac.app.checks.verification",
    "celeriac.app.deployment.store_contents",
    "celeriac.app.pending_stores",
    "celeriac.app.services",
    "celeriac.cli",
    "celeriac.console",
    "celeriac.control",
    "celeriac.coordination.sql",
    "celeriac.deploy",
    "celeriac.doctor",
    "celeriac.executors",
    "celeriac.history",
    "celeriac.integrations",
    "celeriac.observe.metrics",
    "celeriac.onboarding",
    "celeriac.publish.outbox",
    "celeriac.steps.looping",
    "celeriac.supervise",
    "celeriac.transports.postgres",
    "celeriac.transports.rabbitmq",
    "celeriac.transports.sqlite",
    "celeriac.transports.sqs",
    "celeriac.worker.consumer",
}


def test_a_first_send_to_redis_imports_no_unused_package(redis_server: RedisServer, tmp_path: Path) -> None:
    redis_server.flush()
    command = [sys.executable, "-c", SEND, redis_server.url]
    imported = set(subprocess.check_output(command, cwd=tmp_path, text=True).split())
    assert "celeriac.transports.redis" in imported
    assert not imported & UNUSED_PACKAGES
    assert sum(name.startswith("celeriac") for name in imported) <= MODULE_BUDGET


def test_a_worker_imports_what_senders_omit_before_its_pool_forks(tmp_path: Path) -> None:
    # A worker imports this module for `worker_init`, which precedes the creation of its pool.
    command = [sys.executable, "-c", "import sys, celeriac.executors.startup; print(*sys.modules)"]
    imported = set(subprocess.check_output(command, cwd=tmp_path, text=True).split())
    assert imported >= PRELOADED_BY_WORKERS
