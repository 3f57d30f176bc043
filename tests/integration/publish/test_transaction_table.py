"""Each way to send, by each way for a Django transaction to end, by each kind of connection."""

from pathlib import Path
from urllib.parse import urlsplit

import pytest

from applications.django_site import PLAN, TASKS, DjangoSite

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

POLICIES = """
[tasks."shop.once"]
unique = {}
[tasks."shop.in_turn"]
key = "name"
concurrency = 1
ordered = true
"""
MORE_TASKS = """
def note(name): ...

for each in ("note", "once", "in_turn"):
    shared_task(name=f"shop.{each}")(note)
"""
FILL = """
import sys
sys.path.append({tests!r})
from django.core.management import call_command
call_command("migrate", run_syncdb=True, verbosity=0)
import shop.tasks
from applications.transaction_table import WAYS, fill_table
answer = [list(WAYS), fill_table({kinds!r})]
"""
SECOND = 'DATABASES["second"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "second.db"}\n'
ON_EVERY_DATABASE = [
    "plain",
    "outbox()",
    "second database",
    "second database inside",
    "second database outside",
]
SENDING_ENDINGS = {"commit", "released savepoint", "failing earlier hook", "request"}
INSURED_ENDINGS = {"killed at the commit", "killed after the first send"}


@pytest.mark.full(except_for=["postgresql"])
@pytest.mark.parametrize(
    "database", ["postgresql", "postgresql with the broker", "sqlite", "immediate sqlite"]
)
def test_a_call_is_sent_once_and_in_order_if_its_transaction_commits(project, request, database):
    plan = PLAN + POLICIES
    settings = SECOND + "CELERY_TASK_SEND_SENT_EVENT = False\nINSTALLED_APPS = INSTALLED_APPS[-2:]\n"
    kinds = [*ON_EVERY_DATABASE, "busy"]
    if database.startswith("postgresql"):
        url = urlsplit(request.getfixturevalue("postgres_server").new_database())
        address = {"NAME": url.path[1:], "USER": url.username, "HOST": url.hostname, "PORT": url.port}
        settings += f"DATABASES['default'] = {{'ENGINE': 'django.db.backends.postgresql', **{address}}}\n"
        kinds += ["restricted role", "read only"]
    if database == "postgresql with the broker":
        plan = plan.replace("[celeriac]", '[celeriac]\nbroker = "django://default"')
    if database == "immediate sqlite":
        settings += "DATABASES['default']['OPTIONS'] = {'transaction_mode': 'IMMEDIATE'}\n"
        kinds.remove("busy")  # Such a transaction has the only write lock.
    site = DjangoSite(project(plan=plan.replace('queue = "low"\n', "")), settings)
    site.project.write("shop/tasks.py", TASKS + MORE_TASKS)

    ways, table = site.ask(FILL.format(tests=str(Path(__file__).parents[2]), kinds=kinds), within=500)

    sending = SENDING_ENDINGS | INSURED_ENDINGS
    expected = {cell: ways if cell.rpartition(", ")[2] in sending else [] for cell in table}
    if database == "sqlite":  # With `startproject`'s settings, nothing insures a call.
        expected |= {"plain, killed at the commit": [], "plain, killed after the first send": ways[:1]}
    assert table == expected
