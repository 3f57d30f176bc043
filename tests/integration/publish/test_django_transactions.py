"""A call that is sent inside a Django transaction belongs to it, without `outbox()` and without a plan entry."""

import sys

import pytest

from applications.django_site import PLAN, TASKS, DjangoSite
from celeriac.plan import read_plan
from faults.refusing import AWAY

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.sampled(one_in=4)]

IMMEDIATE = 'DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}\n'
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
BEFORE_THE_COMMIT = """
from django.db import transaction
from shop.tasks import pay

answer = []
with transaction.atomic(), pay.app.connection_for_write() as broker, broker.SimpleQueue("default") as queue:
    for send in (pay.delay, pay.delay_on_commit, lambda name: pay.apply_async([name], on_commit=False)):
        before = queue.qsize()
        send("ann")
        answer.append(queue.qsize() == before)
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
WITHOUT_A_BROKER = """
import atexit, django
atexit.register(print, "the other exit handlers have run")
django.setup()
from django.db import transaction
from shop.tasks import pay

with transaction.atomic():
    pay.apply_async(["ann"], task_id="order-7")
print("committed")
"""
POLLING = """
import time
from django.db import transaction
from celeriac.errors import SendingError
from shop.tasks import pay

pay.backend.mark_as_done("report", "earlier")
answer = []
with transaction.atomic():
    pay.apply_async(["ann"], task_id="report")
    transaction.set_rollback(True)
answer.append(pay.AsyncResult("report").state)
with transaction.atomic():
    result = pay.apply_async(["ann"], task_id="report")
    answer.append(result.state)
    try:
        while not pay.AsyncResult("report").ready():
            time.sleep(0.05)
    except SendingError as error:
        answer.append(error.code)
answer.append(pay.AsyncResult("report").state)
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
BESIDE_ANOTHER_DATABASE = """
from django.db import transaction
from shop.tasks import pay

for outer, inner in (("default", "other"), ("other", "default")):
    with transaction.atomic(outer), transaction.atomic(inner):
        pay.delay_on_commit("ann")
        transaction.set_rollback(True, "other")
with pay.app.connection_for_write() as broker, broker.SimpleQueue("default") as queue:
    answer = queue.qsize()
"""
SECOND_APP = """
import celeriac
from django.db import connection, transaction
from shop.tasks import pay

ROWS = "SELECT task FROM celeriac_outbox WHERE task IS NOT NULL"
answer = []
site = pay.app
billing = celeriac.create_app("billing.toml")
site.set_current()
with transaction.atomic():
    transaction.on_commit(lambda: answer.extend(task for task, in connection.cursor().execute(ROWS)))
    billing.send_task("billing.charge")
    pay.delay("ann")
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


def open_site(project, *, is_migrated: bool, settings: str = IMMEDIATE) -> DjangoSite:
    site = DjangoSite(project(plan=PLAN + POLICIES), settings)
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
    site = open_site(project, is_migrated=True, settings="")
    site.project.write("shop/tasks.py", TASKS.replace(".update(is_paid=True)", ".count()") + MORE_TASKS)
    start_worker(site)

    assert site.ask(BESIDE_THE_RELAY, within=250) == [20, 20]


def test_a_process_that_must_exit_without_sending_a_committed_call_fails(project):
    plan = (
        PLAN.replace("[celeriac]", f'[celeriac]\nbroker = "redis://{AWAY}/0"')
        + '[sending]\ndeadline = "1s"\n'
    )
    done = DjangoSite(project(plan=plan)).project.run(sys.executable, "-c", WITHOUT_A_BROKER)

    assert done.stdout.splitlines() == ["committed", "the other exit handlers have run"]
    assert "the committed shop.pay[order-7] is lost" in done.stderr
    assert done.returncode == 1


@pytest.mark.parametrize(("on_commit", "sent"), [("false", 2), ("true", 0)])
def test_delay_on_commit_follows_only_the_default_database_if_the_plan_sends_as_celery_does(
    project, on_commit, sent
):
    other = 'DATABASES["other"] = {**DATABASES["default"], "NAME": BASE_DIR / "other.db"}\n'
    site = DjangoSite(project(plan=f"{PLAN}[sending]\non_commit = {on_commit}\n"), other)

    assert site.ask(BESIDE_ANOTHER_DATABASE) == sent


def test_an_uncommitted_call_with_a_reused_id_is_pending_and_cannot_be_polled(project):
    answer = open_site(project, is_migrated=False).ask(POLLING)

    assert answer == ["SUCCESS", "PENDING", "SEND-942", "PENDING"]


@pytest.mark.full
def test_a_call_belongs_to_a_manual_transaction_that_has_written(project):
    site = open_site(project, is_migrated=True)
    start_worker(site)

    assert site.ask(WITHOUT_AUTOCOMMIT, within=250) == ["after a read", "commit"]
    assert "rollback" not in (site.folder / "ran.txt").read_text()


@pytest.mark.full
@pytest.mark.parametrize(("sending", "joins"), [("", True), ("[sending]\non_commit = false\n", False)])
def test_the_plan_decides_whether_delay_waits_although_the_site_has_its_own_app(project, sending, joins):
    site = DjangoSite(project(plan=PLAN + sending))
    site.project.write("site_of_test/celery.py", OWN_APP)
    site.project.write("site_of_test/__init__.py", "from .celery import app\n")
    site.migrate()

    assert site.ask(BEFORE_THE_COMMIT) == [joins, True, False]


@pytest.mark.full
@pytest.mark.parametrize("has_same_name", [False, True], ids=["another name", "the same name"])
def test_a_second_app_does_not_write_to_the_sites_outbox(project, has_same_name):
    site = open_site(project, is_migrated=True)
    name = read_plan(site.folder).name if has_same_name else "billing"
    plan = f'[celeriac]\nname = "{name}"\nbroker = "sqlite:///billing.db"\n[queues.default]\n'
    site.project.write("billing.toml", plan)

    assert site.ask(SECOND_APP) == ["shop.pay", "billing.charge"]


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
