"""A call that is sent inside a Django transaction belongs to it, without `outbox()` and without a plan entry."""

import sys
from urllib.parse import urlsplit

import pytest

from applications.django_site import PLAN, TASKS, DjangoSite
from celeriac.plan import read_plan

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.sampled(one_in=4)]

POLICIES = """
[tasks."shop.once"]
unique = {}
[tasks."shop.in_turn"]
key = "name"
concurrency = 1
ordered = true
"""
MORE_TASKS = """
from celery import group
from django.db import transaction

def note(name):
    with open("ran.txt", "a") as file:
        file.write(name + "\\n")
    return name

for each in ("note", "once", "in_turn"):
    shared_task(name=f"shop.{each}")(note)

@shared_task(name="shop.again", bind=True)
def again(self):
    if self.request.retries:
        with transaction.atomic():
            raise self.replace(group(self.app.signature("shop.note", [name]) for name in ("left", "right")))
    with transaction.atomic():
        self.app.send_task("shop.note", ["rolled back by the retry"])
        raise self.retry(countdown=0)
"""
EVERY_WAY = """
import celeriac
from celery import chord, current_app as app, group
from django.db import transaction
from celeriac.errors import SendingError
from shop.tasks import again

note, once, in_turn = (app.tasks[f"shop.{name}"] for name in ("note", "once", "in_turn"))
ways = {
    "delay": note.delay,
    "name": lambda name: app.send_task(note.name, [name]),
    "unique": once.delay,
    "ordered": in_turn.delay,
    "chain": lambda name: (note.si(name) | note.si(name)).delay(),
    "group": lambda name: group(note.si(name), once.si(name)).delay(),
    "chord": lambda name: chord([note.si(name), note.si(name)], note.si(name)).delay(),
    "many": lambda name: celeriac.send_many([note.si(name)])[0],
}

def refusal(result):
    try:
        return result.get(timeout=1)
    except SendingError as error:
        return error.code

answer = {}
for outcome in ("rolled back", "committed"):
    with transaction.atomic():
        results = [send(f"{way} {outcome}") for way, send in ways.items()]
        answer[outcome] = sorted({refusal(result) for result in results})
        alerts = group(note.si(f"alert {outcome}").set(on_commit=False), note.si(f"member {outcome}")).delay()
        transaction.set_rollback(outcome == "rolled back")
for result in (*results, alerts):
    result.get(timeout=100)
answer["continued"] = again.delay().get(timeout=100)
"""
IN_THE_TRANSACTION = """
from celery import current_app as app
from django.db import connection, transaction
from shop.tasks import pay

def count():
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM celeriac_outbox WHERE task IS NOT NULL")
        return cursor.fetchone()[0]

answer = []
with transaction.atomic():
    for send in (pay.delay, pay.delay_on_commit, lambda name: pay.apply_async([name], on_commit=False)):
        before = count()
        send("ann")
        answer.append(count() > before)
    transaction.set_rollback(True)
"""
DIE_AT_THE_COMMIT = """
import os, django
django.setup()
from celery import current_app as app
from django.db import transaction

with transaction.atomic():
    transaction.on_commit(lambda: os._exit(0))
    app.send_task("shop.note", ["survived"])
"""
BESIDE_THE_RELAY = """
import sqlite3, time
from django.db import transaction
from shop.models import Order
from shop.tasks import pay

for number in range(20):
    with transaction.atomic():
        Order.objects.count()
        time.sleep(0.01)
        Order.objects.create(name="ann")
        pay.delay("ann")

writer = sqlite3.connect("site.db", isolation_level=None)
with transaction.atomic():
    answer = [Order.objects.count()]
    writer.execute("BEGIN IMMEDIATE")
    result = pay.delay("ann")
    pay.delay_on_commit("ann")
    writer.execute("ROLLBACK")
answer.append(result.get(timeout=100))
"""
FROM_A_COROUTINE = """
import celeriac
from asgiref.sync import async_to_sync
from django.db import connection, transaction

@celeriac.task
def welcome(): ...

with transaction.atomic(), connection.cursor() as cursor:
    async_to_sync(welcome.adelay)()
    answer = cursor.execute("SELECT task FROM celeriac_outbox WHERE task IS NOT NULL").fetchall()
"""
AROUND_HOOKS = """
from contextlib import suppress
from django.db import transaction
from celeriac.errors import SendingError
from celeriac.publish.outbox import django_transactions
from shop.tasks import pay

answer = []

def send(app, alias, messages):
    answer.extend(message.id for message in messages if message.is_task)
    if messages[0].id == "refused":
        raise ConnectionError

django_transactions._send_committed = send
with suppress(ZeroDivisionError), transaction.atomic():
    transaction.on_commit(lambda: 1 / 0)
    pay.apply_async(["ann"], task_id="first")
    savepoint = transaction.savepoint()
    pay.apply_async(["ann"], task_id="rolled back")
    transaction.savepoint_rollback(savepoint)
    pay.apply_async(["ann"], task_id="second")
    transaction.savepoint_rollback(transaction.savepoint())
try:
    with transaction.atomic():
        transaction.on_commit(lambda: answer.append("hook"))
        pay.apply_async(["ann"], task_id="refused")
except ConnectionError:
    answer.append("raised")

transaction.set_autocommit(False)
try:
    with transaction.atomic():
        pay.delay("ann")
except SendingError as error:
    answer.append(error.code)
"""
WITHOUT_AUTOCOMMIT = """
from celery import current_app as app
from django.db import transaction
from shop.models import Order

def send(name):
    return app.send_task("shop.note", [name])

transaction.set_autocommit(False)
Order.objects.count()
answer = [send("after a read").get(timeout=100)]
for end in (transaction.rollback, transaction.commit):
    Order.objects.create(name="ann")
    result = send(end.__name__)
    end()
answer.append(result.get(timeout=100))
"""
AFTER_A_CAUGHT_ERROR = """
from contextlib import nullcontext, suppress
from django.db import DataError, connections, transaction
from celeriac.publish.outbox import django_transactions
from shop.tasks import pay

answer = []
django_transactions._send_committed = lambda app, alias, sent: answer.extend(it.id for it in sent if it.is_task)

def fail(block):
    with suppress(DataError), block, connections["second"].cursor() as cursor:
        cursor.execute("SELECT 1 / 0")

for outcome, block in (("aborted", nullcontext()), ("recovered", transaction.atomic("second"))):
    with transaction.atomic("second"):
        pay.apply_async(["ann"], task_id=f"before, {outcome}")
        pay.apply_async_on_commit(["ann"], task_id=f"on commit, {outcome}")
        fail(block)
        pay.apply_async(["ann"], task_id=f"after, {outcome}")
"""
SECOND_APP = """
import celeriac
from django.db import connection, transaction
from shop.tasks import pay

site = pay.app
billing = celeriac.create_app("billing.toml")
site.set_current()
with transaction.atomic(), connection.cursor() as cursor:
    billing.send_task("billing.charge")
    pay.delay("ann")
    answer = cursor.execute("SELECT task FROM celeriac_outbox WHERE task IS NOT NULL").fetchall()
with billing.connection_for_read() as broker:
    answer.append(broker.SimpleQueue("default").get(timeout=60).headers["task"])
"""
WITH_A_LOCK = """
from celery import current_app as app
from celery.contrib.django.task import DjangoTask
from celeriac.errors import SendingError
from django.db import transaction

locks = set()

class Singleton(DjangoTask):
    __module__ = "celery_singleton.singleton"

    def apply_async(self, args, *more, **options):
        if args not in locks:
            locks.add(args)
            return super().apply_async(args, *more, **options)

@app.task(name="shop.sync", base=Singleton)
def sync(name): ...

for is_rolled_back in (True, False):
    with transaction.atomic():
        try:
            sync.apply_async(("eve",), on_commit=True)
        except SendingError as error:
            refusal = error.code
        sync.delay_on_commit("ann")
        sync.delay("bob")
        transaction.set_rollback(is_rolled_back)
with app.connection_for_read() as broker:
    queue = broker.SimpleQueue("default")
    answer = [queue.get(timeout=30).payload[0][0] for _ in locks] + [refusal]
"""
ROLLED_BACK = """
from celery import signals
from django.db import transaction
from shop.tasks import pay

answer = []
signals.after_task_publish.connect(lambda body, **_: answer.extend(body[0]), weak=False)
for outcome in ("rolled back", "committed"):
    with transaction.atomic():
        pay.delay_on_commit(outcome)
        transaction.set_rollback(outcome == "rolled back")
"""
OWN_APP = """
from celery import Celery

app = Celery("site")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
"""


def open_site(project, *, is_migrated: bool) -> DjangoSite:
    site = DjangoSite(project(plan=PLAN + POLICIES))
    site.project.write("shop/tasks.py", TASKS + MORE_TASKS)
    if is_migrated:
        site.migrate()
    return site


def start_worker(site: DjangoSite):
    worker = site.project.start(sys.executable, "manage.py", "celeriac", "worker", "web")
    worker.wait_for_log("ready.")
    return worker


@pytest.mark.full
@pytest.mark.parametrize("is_migrated", [True, False], ids=["in the table", "in memory"])
def test_every_way_to_send_waits_for_the_commit_but_a_continuation_does_not(project, is_migrated):
    site = open_site(project, is_migrated=is_migrated)
    worker = start_worker(site)

    assert site.ask(EVERY_WAY, within=250) == {
        "rolled back": ["SEND-942"],
        "committed": ["SEND-942"],
        "continued": ["left", "right"],
    }

    ran = set((site.folder / "ran.txt").read_text().splitlines())
    assert {line for line in ran if "rolled back" in line} == {"alert rolled back"}
    assert sum("committed" in line for line in ran) == 10
    assert "outbox" not in worker.log


def test_a_call_outlives_a_sender_that_dies_at_the_commit(project):
    site = open_site(project, is_migrated=True)
    site.project.run(sys.executable, "-c", DIE_AT_THE_COMMIT)
    assert "1 waiting" in site.manage("celeriac", "outbox").stdout

    start_worker(site).wait_for_log("succeeded")

    assert (site.folder / "ran.txt").read_text() == "survived\n"


@pytest.mark.full
def test_sending_does_not_make_a_sqlite_transaction_fail_after_it_has_read(project):
    site = open_site(project, is_migrated=True)
    site.project.write("shop/tasks.py", TASKS.replace(".update(is_paid=True)", ".count()") + MORE_TASKS)
    start_worker(site)

    assert site.ask(BESIDE_THE_RELAY, within=250) == [20, 20]


@pytest.mark.full
def test_a_call_in_memory_follows_savepoints_and_outlasts_a_failing_hook(project):
    answer = open_site(project, is_migrated=False).ask(AROUND_HOOKS)

    assert answer == ["first", "second", "refused", "hook", "raised", "SEND-900"]


@pytest.mark.full
def test_a_call_is_dropped_if_a_caught_error_turns_the_commit_into_a_rollback(project, postgres_server):
    url = urlsplit(postgres_server.new_database())
    second = {"NAME": url.path[1:], "USER": url.username, "HOST": url.hostname, "PORT": url.port}
    settings = f"DATABASES['second'] = {{'ENGINE': 'django.db.backends.postgresql', **{second}}}\n"
    site = DjangoSite(project(plan=PLAN), settings)
    site.migrate()

    assert site.ask(AFTER_A_CAUGHT_ERROR) == ["before, recovered", "on commit, recovered", "after, recovered"]


@pytest.mark.full
def test_a_call_belongs_to_a_manual_transaction_that_has_written(project):
    site = open_site(project, is_migrated=True)
    start_worker(site)

    assert site.ask(WITHOUT_AUTOCOMMIT, within=250) == ["after a read", "commit"]
    assert "rollback" not in (site.folder / "ran.txt").read_text()


@pytest.mark.full
def test_a_coroutine_sends_in_the_transaction_of_the_thread_that_awaits_it(project):
    assert len(open_site(project, is_migrated=True).ask(FROM_A_COROUTINE)) == 1


@pytest.mark.full
@pytest.mark.parametrize(("sending", "joins"), [("", False), ("[sending]\non_commit = true\n", True)])
def test_an_adopted_app_keeps_celerys_delay_until_its_plan_opts_in(project, sending, joins):
    site = DjangoSite(project(plan=PLAN + sending))
    site.project.write("site_of_test/celery.py", OWN_APP)
    site.project.write("site_of_test/__init__.py", "from .celery import app\n")
    site.migrate()

    assert site.ask(IN_THE_TRANSACTION) == [joins, True, False]


@pytest.mark.full
@pytest.mark.parametrize("has_same_name", [False, True], ids=["another name", "the same name"])
def test_a_second_app_does_not_write_to_the_sites_outbox(project, has_same_name):
    site = open_site(project, is_migrated=True)
    name = read_plan(site.folder).name if has_same_name else "billing"
    plan = f'[celeriac]\nname = "{name}"\nbroker = "sqlite:///billing.db"\n[queues.default]\n'
    site.project.write("billing.toml", plan)

    assert site.ask(SECOND_APP) == [["shop.pay"], "billing.charge"]


@pytest.mark.full
@pytest.mark.parametrize("is_migrated", [True, False], ids=["in the table", "in memory"])
def test_a_rollback_leaves_no_lock_of_a_library_without_its_call(project, is_migrated):
    assert open_site(project, is_migrated=is_migrated).ask(WITH_A_LOCK) == ["bob", "ann", "SEND-943"]


@pytest.mark.full
def test_an_app_with_its_own_amqp_class_sends_only_after_the_commit(project):
    site = DjangoSite(project(plan=PLAN))
    own_class = "from celery.app.amqp import AMQP\nclass Own(AMQP): ...\n"
    site.project.write("site_of_test/celery.py", own_class + OWN_APP.replace('"site"', '"site", amqp=Own'))
    site.project.write("site_of_test/__init__.py", "from .celery import app\n")
    site.migrate()

    assert site.ask(ROLLED_BACK) == ["committed"]
