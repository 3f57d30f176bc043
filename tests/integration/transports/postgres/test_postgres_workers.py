"""Workers on a PostgreSQL broker are safe beside application data, and recover when the server refuses them."""

import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import psycopg
import pytest
import sqlalchemy
from celery import Celery, chord
from celery.app.utils import filter_hidden_settings

import celeriac
from celeriac.errors import SendingError
from celeriac.plan import read_plan
from celeriac.plan.connections import estimate_connections
from celeriac.redaction import redacted_url
from faults.kills import keys
from servers.pgbouncer_server import running_pgbouncer
from support.project import Project
from support.waiting import eventually

PLAN = """
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{url}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = {concurrency}
"""

TASKS = """\
import os, time
from celery import shared_task

def record(name, key):
    with open(name, "ab", buffering=0) as file:
        file.write(f"{key}\\n".encode())

@shared_task(name="shop.add")
def add(x, y):
    return x + y

@shared_task(name="shop.total")
def total(numbers):
    return sum(numbers)

@shared_task(name="shop.hold")
def hold(key):
    record("started", key)
    while not os.path.exists("release"):
        time.sleep(0.02)
    record("ended", key)
    return key
"""

#: A worker's threads open further connections when a stall of the machine makes them wait for a busy one.
SPARE_CONNECTIONS = 12

#: Makes a process close those connections after 3 s instead of 30 s.
CLOSE_SPARES_SOONER = """\
from celeriac.connections import postgres_pool, sql

"""

ShopFactory = Callable[..., tuple[Project, Celery]]


@pytest.fixture
def make_shop(project: Callable[..., Project]) -> Iterator[ShopFactory]:
    """Create a project that keeps everything in one database, and an app that sends its tasks."""
    with ExitStack() as apps:

        def make(url: str, executor: str = "threads", concurrency: int = 2) -> tuple[Project, Celery]:
            shop = project(plan=PLAN.format(url=url, executor=executor, concurrency=concurrency), tasks=TASKS)
            app = apps.enter_context(celeriac.create_app(shop.folder / "celeriac.toml"))
            app.conf.include = []
            return shop, app

        yield make


class Database:
    """A database that belongs to an ordinary user, and a superuser's connection to it."""

    def __init__(self, superuser_url: str) -> None:
        self.name = superuser_url.rpartition("/")[2]
        self.user = f"user_{self.name}"
        self.url = superuser_url.replace("postgres@", f"{self.user}@")
        self.admin = psycopg.connect(superuser_url, autocommit=True)
        self.admin.execute(f"CREATE ROLE {self.user} LOGIN; ALTER DATABASE {self.name} OWNER TO {self.user}")

    def backends(self, condition: str = "true", *parameters: object) -> list[Any]:
        """Return the user's connections that meet a condition on `pg_stat_activity`."""
        query = (
            f"SELECT application_name, state, query FROM pg_stat_activity WHERE usename = %s AND {condition}"
        )
        return self.admin.execute(query, (self.user, *parameters)).fetchall()

    @contextmanager
    def refusing(self, reason: str) -> Iterator[None]:
        begin, end = {
            "missing privilege": (
                f"REVOKE ALL ON ALL TABLES IN SCHEMA celeriac FROM {self.user}",
                f"GRANT ALL ON ALL TABLES IN SCHEMA celeriac TO {self.user}",
            ),
            "no privilege to create": (
                f"REVOKE CREATE ON DATABASE {self.name} FROM {self.user}",
                f"GRANT CREATE ON DATABASE {self.name} TO {self.user}",
            ),
            "read-only": (
                f"ALTER DATABASE {self.name} SET default_transaction_read_only = on",
                f"ALTER DATABASE {self.name} RESET default_transaction_read_only",
            ),
            "no free connections": (
                f"ALTER ROLE {self.user} CONNECTION LIMIT 0",
                f"ALTER ROLE {self.user} CONNECTION LIMIT -1",
            ),
        }[reason]
        self.admin.execute(begin)
        if "privilege" not in reason:
            # These settings apply to new connections. Those made during the refusal are not closed when it ends.
            self.admin.execute(
                "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = %s",
                (self.user,),
            )
        yield
        self.admin.execute(end)


@pytest.fixture
def database(postgres_url: str) -> Iterator[Database]:
    database = Database(postgres_url)
    with database.admin:
        yield database


@pytest.mark.parametrize("executor", ["prefork", "processes", "threads", "asyncio"])
@pytest.mark.full
def test_worker_runs_behind_pgbouncer_in_transaction_mode(executor, make_shop, postgres_url, tmp_path):
    # There are fewer server connections than clients, so any state that is left in a session reaches another client.
    with running_pgbouncer(postgres_url, tmp_path, sessions=2) as url:
        shop, app = make_shop(url, executor)
        worker = shop.start_celeriac("worker", "web")
        worker.wait_for_log("ready.")

        # psycopg prepares a statement at its fifth use, unless Celeriac has detected the pooler.
        for number in range(8):
            assert app.send_task("shop.add", (number, 1)).get(timeout=60) == number + 1
        assert app.send_task("shop.add", (1, 1), countdown=0.5).get(timeout=60) == 2
        parts = [app.signature("shop.add", (number, 0)) for number in range(20)]
        assert chord(parts, app.signature("shop.total"), app=app).delay().get(timeout=60) == 190
        assert app.control.ping(timeout=60, limit=1)

        engine = sqlalchemy.create_engine(url.replace("://", "+psycopg://"), poolclass=sqlalchemy.NullPool)
        with engine.begin() as connection, celeriac.outbox(connection):
            in_transaction = app.send_task("shop.add", (2, 3))
        assert in_transaction.get(timeout=60) == 5

        held = app.send_task("shop.hold", ("interrupted",))
        eventually(lambda: keys(shop, "started"))
        worker.signal_group(signal.SIGKILL)
        worker.wait()
        shop.write("release", "")
        successor = shop.start_celeriac("worker", "web")
        assert held.get(timeout=90) == "interrupted"
        assert successor.stop() == 0, successor.log

        with psycopg.connect(url) as first, psycopg.connect(url) as second:
            # Each open transaction occupies one of the two server connections.
            for session in (first, second):
                assert session.execute("SELECT pg_listening_channels()").fetchall() == []
                assert session.execute("SELECT name FROM pg_prepared_statements").fetchall() == []
                assert session.execute(
                    "SELECT name FROM pg_settings WHERE source = 'session'"
                ).fetchall() in (
                    [],
                    [("application_name",)],
                )
        assert "Traceback" not in worker.log + successor.log


@pytest.mark.parametrize(
    ("executor", "concurrency", "documented"),
    [("prefork", 4, 11), ("threads", 32, 3), ("solo", 1, 3), ("asyncio", 32, 3), ("processes", 4, 15)],
)
@pytest.mark.full
def test_busy_worker_uses_few_connections_and_no_open_transaction(
    executor, concurrency, documented, make_shop, database
):
    shop, _ = make_shop(database.url, executor, concurrency)
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready.")
    # The sender uses another role with the same rights, so that its connections are not counted.
    database.admin.execute(f"CREATE ROLE sender_{database.name} LOGIN IN ROLE {database.user}")
    _, app = make_shop(f"{database.url.replace('user_', 'sender_')}?options=-crole%3D{database.user}")
    results = [app.send_task("shop.add", (number, 1)) for number in range(100)]
    assert [result.get(timeout=60) for result in results] == list(range(1, 101))
    for number in range(concurrency):
        app.send_task("shop.hold", (number,))
    eventually(lambda: len(keys(shop, "started")) == concurrency)

    assert 0 < len(database.backends()) <= documented + SPARE_CONNECTIONS, database.backends()
    [(all_running_at,)] = database.admin.execute("SELECT clock_timestamp()")
    eventually(lambda: database.backends("xact_start <= %s", all_running_at) == [])
    eventually(lambda: database.backends("(backend_xmin IS NOT NULL OR backend_xid IS NOT NULL)") == [])
    assert not keys(shop, "ended")


@pytest.mark.parametrize("executor", ["processes", "prefork", "threads"])
@pytest.mark.full
def test_plan_that_uses_every_store_needs_no_more_connections_than_documented(
    executor, project, database, monkeypatch
):
    extra = '[tasks."shop.add"]\nconcurrency = 2\n'
    extra += '[schedules.tick]\ntask = "shop.total"\nargs = [[]]\nevery = "1s"\n[records]\n'
    shop = project(plan=PLAN.format(url=database.url, executor=executor, concurrency=2) + extra, tasks=TASKS)
    shop.write("sitecustomize.py", CLOSE_SPARES_SOONER)
    monkeypatch.setattr("celeriac.connections.postgres_pool._SPARE_IDLE_S", 3.0)
    for command in (("worker", "web"), ("beat",), ("recorder",)):
        shop.start_celeriac(*command)
    # The sender's connections have another name, and are counted separately.
    plan = read_plan(shop.folder / "celeriac.toml")
    with celeriac.create_app(plan.with_broker(f"{database.url}?application_name=sender", "")) as app:
        app.conf.include = []

        def is_within_estimate() -> bool:
            results = [app.send_task("shop.add", (number, 1)) for number in range(10)]
            assert [result.get(timeout=60) for result in results] == list(range(1, 11))
            names = [name for name, *_ in database.backends()]
            return 0 < names.count("sender") <= 3 and names.count("celeriac") <= estimate_connections(plan, 2)

        # A stall of the machine makes threads open further connections, which are closed later.
        for _ in range(3):
            eventually(is_within_estimate, within=100)


@pytest.mark.full
@pytest.mark.parametrize(
    "executor",
    [
        "threads",
        pytest.param("prefork", marks=pytest.mark.full),
        pytest.param("processes", marks=pytest.mark.full),
    ],
)
@pytest.mark.parametrize(
    ("reason", "code"),
    [("missing privilege", "BROKER-652"), ("read-only", "BROKER-653"), ("no free connections", "BROKER-654")],
)
def test_refusal_gives_a_coded_error_and_the_worker_recovers(reason, code, executor, make_shop, database):
    shop, app = make_shop(database.url, executor)
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready.")
    held = app.send_task("shop.hold", ("held",))
    eventually(lambda: keys(shop, "started"))

    with database.refusing(reason):
        with pytest.raises(SendingError, match="SEND-001") as refusal:
            app.send_task("shop.hold", ("refused",))
        assert code in str(refusal.value.__cause__)
        assert "Nothing was sent" in str(refusal.value)
        # The task ends while its result and its acknowledgement cannot be written.
        shop.write("release", "")
        eventually(lambda: keys(shop, "ended"))
        worker.wait_for_log(code)

    assert app.send_task("shop.add", (1, 2)).get(timeout=90) == 3
    assert held.get(timeout=90) == "held"
    assert "refused" not in keys(shop, "started")
    assert worker.is_running()


@pytest.mark.parametrize(
    ("reason", "code"),
    [
        ("no privilege to create", "BROKER-652"),
        ("read-only", "BROKER-653"),
        ("no free connections", "BROKER-654"),
    ],
)
@pytest.mark.parametrize("executor", ["threads", "processes"])
@pytest.mark.full
def test_worker_that_starts_during_a_refusal_recovers(reason, code, executor, make_shop, database):
    shop, app = make_shop(database.url, executor)
    with database.refusing(reason):
        worker = shop.start_celeriac("worker", "web")
        # Connecting backs off. Restarting the consumer would not, and would flood the server's log.
        worker.wait_for_log(f"Cannot connect to {redacted_url(database.url)}: {code}")
    assert app.send_task("shop.add", (1, 2)).get(timeout=90) == 3
    assert worker.is_running()


@pytest.mark.parametrize(
    "secrets",
    [":hunter2secret@db/shop", "@db/shop?password=hunter2secret", "@db/shop?sslpassword=hunter2secret"],
)
def test_settings_that_workers_report_hide_the_broker_password(secrets):
    reported = filter_hidden_settings({"broker_url": f"postgresql://ann{secrets}"})["broker_url"]
    assert "@db/shop" in reported
    assert "hunter2secret" not in reported
