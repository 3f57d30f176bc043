"""A process that only sends plain tasks does not pay for the imports of workers, operators and other stores."""

from __future__ import annotations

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
print(*sys.modules)
"""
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
    "celeriac.cli",
    "celeriac.console",
    "celeriac.control",
    "celeriac.coordination.sql",
    "celeriac.deploy",
    "celeriac.doctor",
    "celeriac.executors",
    "celeriac.history",
    "celeriac.onboarding",
    "celeriac.transports.postgres",
    "celeriac.transports.rabbitmq",
    "celeriac.transports.sqlite",
    "celeriac.transports.sqs",
}


def test_a_first_send_to_redis_imports_no_unused_package(redis_server: RedisServer, tmp_path: Path) -> None:
    redis_server.flush()
    command = [sys.executable, "-c", SEND, redis_server.url]
    imported = set(subprocess.check_output(command, cwd=tmp_path, text=True).split())
    assert "celeriac.transports.redis" in imported
    assert not imported & UNUSED_PACKAGES
