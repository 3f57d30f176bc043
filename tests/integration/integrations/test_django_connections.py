"""Database connections of `async def` tasks: a server that drops them once fails no later task."""

from __future__ import annotations

import sys
from typing import Any

import psycopg
import pytest

from servers.django_site import PLAN, DjangoSite
from servers.waiting import eventually

TASKS = """\
import asyncio

from celery import shared_task
from django.contrib.auth.models import Group


@shared_task(name="shop.count")
async def count():
    return await Group.objects.acount() + await asyncio.to_thread(Group.objects.count)


@shared_task(name="shop.read")
async def read():
    names = []
    async for group in Group.objects.order_by("name").aiterator(chunk_size=1):
        names.append(group.name)
        await asyncio.sleep(0.02)
    return len(names)
"""
ASK = """
from celery import group
from shop.tasks import count, read
answer = group(each.s() for each in [count, read] * 5).apply_async().get(timeout=60)
"""


@pytest.mark.parametrize("executor", ["solo", "threads", "prefork", "processes", "asyncio"])
@pytest.mark.full
def test_tasks_run_after_the_database_dropped_every_connection(
    project: Any, postgres_server: Any, executor: str
) -> None:
    address = postgres_server.new_database()
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": address.rpartition("/")[2],
        "HOST": "127.0.0.1",
        "PORT": postgres_server.port,
        "USER": "postgres",
    }
    plan = PLAN.partition("[tasks.")[0].replace(
        '"solo"', f'"{executor}"' + ("" if executor == "solo" else "\nconcurrency = 2")
    )
    site = DjangoSite(project(plan=plan), f'DATABASES["default"] = {database!r}\n')
    site.project.write("shop/tasks.py", TASKS)
    migrated = site.manage("migrate", "auth")
    assert migrated.returncode == 0, migrated.stderr
    with psycopg.connect(address) as connection:
        connection.execute("INSERT INTO auth_group (name) VALUES ('a'), ('b'), ('c')")
    worker = site.project.start(sys.executable, "manage.py", "celeriac", "worker", "web")
    worker.wait_for_log("ready.")
    assert site.ask(ASK) == [6, 3] * 5
    others = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    with psycopg.connect(address, autocommit=True) as connection:

        def has_no_other_connections() -> bool:
            return connection.execute(f"SELECT count(*) {others}").fetchone() == (0,)

        connection.execute(f"SELECT pg_terminate_backend(pid) {others}")
        eventually(has_no_other_connections)
        assert site.ask(ASK) == [6, 3] * 5
        eventually(has_no_other_connections)
