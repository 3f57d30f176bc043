"""A ledger keeps each account's order with two web processes, an outbox and the default executor, through deploys."""

import json
import sys
from collections import defaultdict
from contextlib import closing
from itertools import pairwise

import celery
import pytest
import sqlalchemy

import celeriac
from support.project import Project, Running
from support.waiting import eventually

pytestmark = pytest.mark.timeout(600)

ACCOUNTS = 4
PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "{database}"
coordination = "{coordination}"

[sending.outbox]
database = "{database}"

[queues.default]

[pools.web]
queues = ["default"]
concurrency = 3

[tasks."shop.ledger.post"]
key = "account"
concurrency = 1
ordered = true
retry = {{ limit = 1, backoff = "0.1s", jitter = false, on = ["OSError"] }}
"""
TASKS = """\
from pathlib import Path
from celery import shared_task

@shared_task(name="shop.ledger.post", bind=True)
def post(self, account, number):
    if Path(f"refuse-{account}").exists():
        raise ValueError("refused")
    if number % 20 == 3 and not self.request.retries:
        raise OSError("busy")
    with open("entries", "ab", buffering=0) as entries:
        entries.write(f"{account} {number}\\n".encode())
"""
WEB = f"""\
import random, signal, sys, threading
import celeriac, sqlalchemy

app = celeriac.create_app()
from shop_tasks import post

stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())
engine = sqlalchemy.create_engine(sys.argv[1])
increment = sqlalchemy.text("UPDATE accounts SET entries = entries + 1 WHERE id = :id RETURNING entries")

def commit(count):
    with engine.begin() as connection, celeriac.outbox(connection):
        for account in sorted(random.choices(range({ACCOUNTS}), k=count)):
            post.delay(account, connection.scalar(increment, {{"id": account}}))
    print("committed", flush=True)

while not stopping.wait(random.uniform(0, 0.6)):
    commit(random.choice([1, 1, 6]))
# The process exits while its relay has a backlog.
commit(int(sys.argv[2]))
"""


@pytest.fixture
def database(postgres_url):
    engine = sqlalchemy.create_engine(sqlalchemy.make_url(postgres_url).set(drivername="postgresql+psycopg"))
    with engine.begin() as connection:
        celeriac.outbox_table(sqlalchemy.MetaData()).create(connection)
        connection.exec_driver_sql("CREATE TABLE accounts (id int PRIMARY KEY, entries int DEFAULT 0)")
        connection.exec_driver_sql(f"INSERT INTO accounts SELECT generate_series(0, {ACCOUNTS - 1})")
    yield engine
    engine.dispose()


@pytest.fixture(params=["redis", "postgres", "rabbitmq"])
def broker(request, postgres_url) -> str:
    if request.param == "postgres":
        return postgres_url
    if request.param == "rabbitmq":
        return request.getfixturevalue("rabbitmq_server").new_vhost()
    (server := request.getfixturevalue("redis_server")).flush()
    return server.database(4)


@pytest.fixture
def shop(project, broker, postgres_url, database) -> Project:
    coordination = postgres_url if broker.startswith("amqp") else broker
    plan = PLAN.format(broker=broker, database=postgres_url, coordination=coordination)
    return project(plan=plan, tasks=TASKS)


def read_entries(shop: Project) -> dict[int, list[int]]:
    entries = defaultdict(list)
    path = shop.folder / "entries"
    path.touch()
    for line in path.read_text().splitlines():
        account, number = map(int, line.split())
        entries[account].append(number)
    return entries


def assert_posted_in_order(shop: Project, counts: dict[int, int]) -> None:
    eventually(lambda: sum(map(len, read_entries(shop).values())) >= sum(counts.values()), within=180)
    steps = (step for numbers in read_entries(shop).values() for step in pairwise(numbers))
    assert [(earlier, later) for earlier, later in steps if later != earlier + 1] == []
    assert read_entries(shop) == {account: list(range(1, count + 1)) for account, count in counts.items()}


def start_worker(shop: Project) -> Running:
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready", within=120)
    return worker


@pytest.mark.full
def test_the_order_holds_whichever_processes_a_deploy_updates_first(shop, database, is_full_run):
    def start_web() -> Running:
        url = database.url.render_as_string(hide_password=False)
        web = shop.start(sys.executable, "web.py", url, "150" if is_full_run else "30")
        web.wait_for_log("committed", within=120)
        return web

    def replace(role: str) -> None:
        former = running[role]
        running[role] = start_worker(shop) if role == "worker" else start_web()
        posted = len(read_entries(shop)[1])
        eventually(lambda: len(read_entries(shop)[1]) > posted, within=120)
        former.stop()

    def deploy(old_entry: str, new_entry: str, *roles: str) -> None:
        shop.write("celeriac.toml", (shop.folder / "celeriac.toml").read_text().replace(old_entry, new_entry))
        for role in roles:
            replace(role)

    shop.write("web.py", WEB)
    refusal = shop.write("refuse-0", "")
    running = {"worker": start_worker(shop), "first web": start_web(), "second web": start_web()}
    deploy("shop.ledger.post", "shop.ledger.*", "first web", "worker")
    if is_full_run:
        deploy("shop.ledger.*", "shop.*", "worker", "second web", "first web")

    def find_letter() -> str | None:
        keys = json.loads(shop.celeriac("status", "--json").stdout)["ordered_keys"]
        return next((key["letter"] for key in keys if key["key"] == "0"), None)

    letter = eventually(find_letter, within=120)
    running["first web"].stop()
    running["second web"].stop()
    refusal.unlink()
    assert shop.celeriac("dead", "replay", letter).returncode == 0
    with database.connect() as connection:
        counts = dict(connection.exec_driver_sql("SELECT id, entries FROM accounts WHERE entries > 0").all())
    assert_posted_in_order(shop, counts)


@pytest.mark.parametrize("broker", ["redis", "rabbitmq"], indirect=True)
@pytest.mark.parametrize("is_ordered", [True, False])
@pytest.mark.full(except_for=["True-redis"])
def test_one_worker_keeps_the_order_of_a_stock_sender(shop, broker, is_ordered):
    if not is_ordered:
        shop.write("celeriac.toml", (shop.folder / "celeriac.toml").read_text().partition("ordered")[0])
        shop.write("shop_tasks.py", TASKS.replace('raise OSError("busy")', "pass"))
    with closing(celeriac.create_app(shop.folder / "celeriac.toml")) as app:
        queues = [app.amqp.queues["default"]]
    with closing(celery.Celery(broker=broker, set_as_current=False)) as stock:
        stock.conf.task_queues = queues
        for account in range(ACCOUNTS):
            for number in range(1, 11):
                stock.send_task("shop.ledger.post", (account, number), queue="default")
    worker = start_worker(shop)
    assert_posted_in_order(shop, dict.fromkeys(range(ACCOUNTS), 10))
    assert worker.log.count("was sent without its key") == is_ordered
    assert "waits for its turn" in worker.log


@pytest.mark.full
@pytest.mark.parametrize("broker", ["rabbitmq"], indirect=True)
def test_status_names_the_command_that_lets_an_account_continue(shop):
    shop.write("celeriac.toml", (shop.folder / "celeriac.toml").read_text().replace("0.1s", "10m"))
    start_worker(shop)
    with closing(celeriac.create_app(shop.folder / "celeriac.toml")) as app:
        retried, _ = (app.send_task("shop.ledger.post", (0, number)).id for number in (3, 1))
    eventually(lambda: f"celeriac skip {retried}" in shop.celeriac("status").stdout, within=120)
    assert shop.celeriac("skip", retried).stdout == "Skipped 1 call.\n"
    assert_posted_in_order(shop, {0: 1})
