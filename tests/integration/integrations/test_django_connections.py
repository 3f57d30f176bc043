"""Database connections of `async def` tasks and failure handlers: a server that drops them fails no later one."""

import sys
from typing import Any

import psycopg
import pytest

from applications.django_site import PLAN, DjangoSite
from support.waiting import eventually

TASKS = """\
import asyncio
import os

from celery import Task, shared_task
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


class Marking(Task):
    def on_failure(self, exc, task_id, args, kwargs, einfo):
        Group.objects.create(name=args[0])


@shared_task(name="shop.crash", base=Marking, acks_late=False)
def crash(name):
    os._exit(1)
"""
OTHERS = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
ASK = """
from celery import group
from shop.tasks import count, read
answer = group(each.s() for each in [count, read] * 5).apply_async().get(timeout=60)
"""


def start_site(project: Any, postgres_server: Any, executor: str) -> tuple[DjangoSite, str]:
    """Start a worker, and return its site and the address of its database."""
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
    return site, address


@pytest.mark.parametrize("executor", ["solo", "threads", "prefork", "processes", "asyncio"])
@pytest.mark.full
def test_tasks_run_after_the_database_dropped_every_connection(
    project: Any, postgres_server: Any, executor: str
) -> None:
    site, address = start_site(project, postgres_server, executor)
    assert site.ask(ASK) == [6, 3] * 5
    with psycopg.connect(address, autocommit=True) as connection:

        def has_no_other_connections() -> bool:
            # The worker keeps a connection of its own, to look for the outbox.
            query = f"SELECT count(*) {OTHERS} AND application_name <> 'celeriac'"
            return connection.execute(query).fetchone() == (0,)

        connection.execute(f"SELECT pg_terminate_backend(pid) {OTHERS}")
        eventually(has_no_other_connections)
        assert site.ask(ASK) == [6, 3] * 5
        eventually(has_no_other_connections)


@pytest.mark.parametrize("executor", ["prefork", "processes"])
@pytest.mark.full
def test_on_failure_after_a_crash_runs_after_the_database_dropped_every_connection(
    project: Any, postgres_server: Any, executor: str
) -> None:
    site, address = start_site(project, postgres_server, executor)
    with psycopg.connect(address, autocommit=True) as connection:
        for name in ("before", "after"):
            site.ask(f"from shop.tasks import crash\nanswer = crash.delay({name!r}).id")
            query = "SELECT 1 FROM auth_group WHERE name = %s"
            eventually(lambda name=name, query=query: connection.execute(query, (name,)).fetchone())
            connection.execute(f"SELECT pg_terminate_backend(pid) {OTHERS}")
