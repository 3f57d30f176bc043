"""An `async def` task has the tenant and the transaction that a `def` task has."""

import sys

import pytest

from applications.django_site import PLAN, DjangoSite

pytestmark = pytest.mark.sampled(one_in=3)

TASKS = """\
import asyncio, threading
from asgiref.sync import async_to_sync, sync_to_async
from celery import Task, shared_task, signals
from django.contrib.auth.models import Group
from django.db import transaction

current = threading.local()

@signals.task_prerun.connect
def select_tenant(args, **_):
    current.tenant = args[0]

def read_tenant():
    async_to_sync(asyncio.sleep)(0.02)
    return getattr(current, "tenant", None)

@shared_task
async def tenants(name):
    return [*await asyncio.gather(*(sync_to_async(read_tenant)() for _ in range(3))), current.tenant]

class Atomic(Task):
    def __call__(self, *args, **kwargs):
        with transaction.atomic():
            return super().__call__(*args, **kwargs)

@shared_task(base=Atomic)
async def write(name):
    await Group.objects.acreate(name=name)
    if name == "half done":
        raise ValueError
"""
ASK = """
from django.contrib.auth.models import Group
from shop.tasks import tenants, write
results = [tenants.delay(name) for name in ("north", "south")]
seen = [result.get(timeout=40) for result in results]
for name in ("half done", "done"):
    write.delay(name).get(timeout=40, propagate=False)
answer = [seen, list(Group.objects.values_list("name", flat=True))]
"""


@pytest.mark.parametrize("executor", ["processes", "threads", "asyncio", "gevent", "prefork"])
@pytest.mark.full(except_for=["processes", "threads", "asyncio"])
def test_queries_have_the_tasks_thread_and_transaction(project, executor):
    plan = PLAN.partition("[tasks.")[0].replace('"solo"', f'"{executor}"\nconcurrency = 2')
    site = DjangoSite(project(plan=plan))
    site.project.write("shop/tasks.py", TASKS)
    assert site.manage("migrate", "auth").returncode == 0
    site.project.start(sys.executable, "manage.py", "celeriac", "worker", "web").wait_for_log(" ready.")
    seen, rows = site.ask(ASK)
    assert rows == ["done"]
    assert seen == [["north"] * 4, ["south"] * 4]
