"""A task inherits nothing from an earlier task of its process, or from another slot."""

import json
import sys

import pytest

from applications import django_site

pytestmark = [pytest.mark.slow, pytest.mark.sampled(one_in=3)]

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
[queues.default]
[pools.web]
queues = ["default"]
concurrency = {slots}
executor = "{executor}"
"""
CHANGING_TASKS = """\
import asyncio, decimal, locale, os, signal, tempfile
import celeriac
from celery import signals

@signals.worker_process_init.connect
def set_up(**_):
    asyncio.set_event_loop(asyncio.new_event_loop())

@celeriac.task
def describe():
    mask = os.umask(0)
    os.umask(mask)
    is_loop_closed = asyncio.get_event_loop().is_closed()
    language = locale.setlocale(locale.LC_ALL)
    return [os.getcwd(), mask, decimal.getcontext().prec, language, signal.alarm(0), is_loop_closed]

@celeriac.task
def change(fails):
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
    os.umask(0)
    decimal.getcontext().prec = 2
    locale.setlocale(locale.LC_CTYPE, "C")
    signal.alarm(500)
    asyncio.set_event_loop(loop := asyncio.new_event_loop())
    loop.close()
    if fails:
        os.environ["BANK_MODE"] = "live"
        raise ValueError
    return os.environ["BANK_MODE"]
"""
CHANGE_TWICE = """\
from shop_tasks import change, describe

before = describe.delay().get(60)
change.delay(True).get(60, propagate=False)
assert describe.delay().get(60) == before
assert change.delay(False).get(60) == "live"
assert describe.delay().get(60) == before
"""
CONTEXT_TASKS = """\
import functools, types
from contextvars import ContextVar
import celeriac
from celery import signals

tenant, client, region = ContextVar("tenant"), ContextVar("client"), ContextVar("region")
set_up = functools.cache(lambda: region.set("eu"))
signals.task_prerun.connect(lambda **_: set_up(), weak=False)

@celeriac.task
def visit():
    seen = tenant.get("nobody"), client.get(None) is not None, region.get()
    tenant.set(types.SimpleNamespace(name="ann"))
    client.set(object())
    region.set("us")
    return seen
"""
VISIT_TWICE = "from shop_tasks import visit; print([visit.delay().get(60) for _ in range(2)])"
ROUNDING_TASKS = """\
import celeriac

@celeriac.task
def describe():
    import money
    return money.describe()
"""
MONEY = """\
import contextvars, decimal, os
currency = contextvars.ContextVar("currency")
currency.set("EUR")
decimal.getcontext().rounding = decimal.ROUND_HALF_UP
os.umask(0o027)

def describe():
    return [decimal.getcontext().rounding, os.umask(0o027), currency.get()]
"""
HELD_CONTEXT_TASKS = """\
import decimal
import celeriac

CONTEXT = decimal.getcontext()

@celeriac.task
def price(rounds_up):
    if rounds_up:
        CONTEXT.rounding = decimal.ROUND_HALF_UP
    return str(decimal.Decimal("2.665").quantize(decimal.Decimal("0.01")))
"""
PRICE_THRICE = "from shop_tasks import price; print(*(price.delay(up).get(60) for up in (True, False, True)))"
DESCRIBE_TWICE = "from shop_tasks import describe; print([describe.delay().get(60) for _ in range(2)])"
SHARING_TASKS = """\
import os, subprocess, time
import celeriac

rows = open("rows.txt", "rb", buffering=0)
rows.read(1)
records = open("rows.txt", "r+b", buffering=0)
descriptor = os.open("rows.txt", os.O_RDONLY)
output = open("output.txt", "wb", buffering=0)
report = open("report.txt", "w+b", buffering=0)
echo = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)

@celeriac.task
def read(slots):
    row = rows.read(3)
    assert records.read(1) == os.read(descriptor, 1) == b"#"
    report.write(row)
    output.write(row)
    while os.path.getsize("output.txt") < 3 * slots:
        time.sleep(0.01)
    try:
        echo.stdin.write(row)
        return [row.decode(), echo.stdout.read(3).decode()]
    except OSError:
        return [row.decode(), "no pipe"]
"""
READ_IN_EACH_SLOT = """\
import json, celeriac
app = celeriac.create_app()
calls = [app.send_task("shop_tasks.read", [{slots}]) for _ in range({slots})]
print(json.dumps([call.get(60) for call in calls]))
"""
DJANGO_TASKS = """\
import celeriac
from django.utils import timezone, translation

@celeriac.task
def describe():
    return [translation.get_language(), timezone.get_current_timezone_name()]

@celeriac.task
def mail():
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
"""

forking_executors = pytest.mark.parametrize("executor", ["processes", "prefork"])


@forking_executors
@pytest.mark.full
def test_a_tasks_changes_to_its_process_end_with_it(project, executor):
    shop = project(plan=PLAN.format(slots=1, executor=executor), tasks=CHANGING_TASKS)
    shop.start_celeriac("worker", "web").wait_for_log("ready.")

    done = shop.run(sys.executable, "-c", CHANGE_TWICE)

    assert done.returncode == 0, done.stderr


@pytest.mark.full(except_for=["processes"])
@pytest.mark.parametrize("executor", ["processes", "prefork", "solo", "threads"])
def test_a_context_variable_ends_with_its_task_unless_it_holds_a_client(project, executor):
    shop = project(plan=PLAN.format(slots=1, executor=executor), tasks=CONTEXT_TASKS)
    shop.start_celeriac("worker", "web").wait_for_log("ready.")

    seen = shop.run(sys.executable, "-c", VISIT_TWICE).stdout.strip()

    assert seen == str([["nobody", False, "eu"], ["nobody", True, "eu"]])


def test_the_settings_of_a_module_that_a_task_imports_are_kept(project):
    shop = project(plan=PLAN.format(slots=1, executor="processes"), tasks=ROUNDING_TASKS)
    shop.write("money.py", MONEY)
    shop.start_celeriac("worker", "web").wait_for_log("ready.")

    assert shop.run(sys.executable, "-c", DESCRIBE_TWICE).stdout.strip() == str(
        [["ROUND_HALF_UP", 0o027, "EUR"]] * 2
    )


@pytest.mark.full(except_for=["processes"])
@pytest.mark.parametrize("executor", ["processes", "prefork", "solo"])
def test_a_decimal_context_that_a_module_holds_changes_only_the_running_task(project, executor):
    shop = project(plan=PLAN.format(slots=1, executor=executor), tasks=HELD_CONTEXT_TASKS)
    shop.start_celeriac("worker", "web").wait_for_log("ready.")

    assert shop.run(sys.executable, "-c", PRICE_THRICE).stdout.split() == ["2.67", "2.66", "2.67"]


@pytest.mark.full
@forking_executors
@pytest.mark.parametrize(("slots", "reply"), [(1, "ann"), (2, "no pipe")])
def test_slots_share_no_reading_position_and_no_pipe(project, executor, slots, reply):
    shop = project(plan=PLAN.format(slots=slots, executor=executor), tasks=SHARING_TASKS)
    shop.write("rows.txt", "#annbob")
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready.")

    done = shop.run(sys.executable, "-c", READ_IN_EACH_SLOT.format(slots=slots))

    assert json.loads(done.stdout or "null") == [["ann", reply]] * slots, done.stderr
    assert (shop.folder / "output.txt").read_text() == "ann" * slots
    assert (shop.folder / "report.txt").read_text() == "ann" * slots
    assert "PLAN-941" in worker.log


@pytest.mark.full
def test_djangos_language_and_time_zone_end_with_their_task(project):
    site = django_site.DjangoSite(project(plan=django_site.PLAN))
    site.project.write("shop/tasks.py", django_site.TASKS + DJANGO_TASKS)
    site.project.start(sys.executable, "manage.py", "celeriac", "worker", "web").wait_for_log("ready.")

    calls = "from shop.tasks import *\nanswer = [task.delay().get(60) for task in (describe, mail, describe)]"

    assert site.ask(calls) == [["en-us", "America/Chicago"], None, ["en-us", "America/Chicago"]]


@pytest.mark.full
def test_a_task_runs_in_a_site_without_a_time_zone(project):
    site = django_site.DjangoSite(project(plan=django_site.PLAN), "USE_TZ = False\nTIME_ZONE = None\n")
    site.project.write(
        "shop/tasks.py", django_site.TASKS + "import celeriac\n@celeriac.task\ndef one(): return 1\n"
    )
    site.project.start(sys.executable, "manage.py", "celeriac", "worker", "web").wait_for_log("ready.")

    assert site.ask("from shop.tasks import one\nanswer = one.delay().get(60)") == 1
