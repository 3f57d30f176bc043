"""No statement on the path of a task reads another queue's backlog, on SQLite and PostgreSQL.

The same tasks run before and after every table is filled. The cost of each statement that they cause is counted by the
database, so a new statement is covered without being listed, and the machine's speed is irrelevant.
"""

import re
import sqlite3
from contextlib import ExitStack, closing
from datetime import timedelta
from uuid import uuid4

import psycopg
import pytest
from celery import chord

import celeriac
from applications.inline_shop import Shop
from celeriac.app.services.retention import chores_of
from celeriac.connections import sqlite
from celeriac.coordination import open_coordination
from celeriac.plan import read_plan
from servers.postgres_server import running_postgres

ROWS = 20_000
LATER = 4_000_000_000
POLICIES = """
[celeriac]
name = "shop"
[queues.default]
max_length = 1000
[tasks.b]
concurrency = 1
[tasks.unique]
unique = { until = "done" }
[tasks.rated]
rate = "100000/s"
"""
NUMBERS = f"WITH RECURSIVE s (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < {ROWS})"
#: The columns and values of the backlog in the tables that both databases have.
COORDINATION_ROWS = [
    ("permits (limit_name, who, is_running, place, message, task_group)", "'o', 'w' || n, false, n, '', 'o'"),
    (
        "permits (limit_name, who, is_running, place, message, task_group)",
        "'o' || n, 'v' || n, false, n, '', 'o'",
    ),
    ("limits", f"'o' || n, 1, {LATER}"),
    ("documents", f"'o' || n, '', 1, {LATER}"),
    ("claims", f"'o' || n, 'o', {LATER}"),
    ("counts", f"'o' || n, 1, 1, {LATER}"),
    ("places", f"'o', 'w' || n, 1, {LATER}"),
]
RESULT_ROWS = [
    ("results (task_id, state, ready, payload, expires_at)", "'o' || n, 'SUCCESS', true, '', {later}"),
    ("groups", "'o' || n, '', {later}"),
    ("chords (group_id, expires_at)", "'o' || n, {later}"),
    ("chord_parts (group_id, task_id, position, failed, payload)", "'o1', 'o' || n, n, false, ''"),
]
#: Ready, overdue and delayed messages.
DUE_TIMES = ("NULL", "n", f"{LATER} + n")


def insert(db, prefix, tables, later=LATER):
    for table, values in tables:
        db.execute(f"{NUMBERS} INSERT INTO {prefix}{table} SELECT {values.format(later=later)} FROM s")


def make_workload(shop):
    def take_step():
        celeriac.step("one", str, 1)

    def ignore(value):
        pass

    unique, rated = (shop.task(ignore, name=name) for name in ("unique", "rated"))
    stepped = shop.task(take_step)

    def run():
        first, event = shop.a.delay(), str(uuid4())
        results = [
            *(shop.b.delay() for _ in range(3)),
            *(unique.delay(event) for _ in range(2)),
            rated.delay(1),
            stepped.delay(),
            shop.a.delay(fails=True),
            shop.a.apply_async(countdown=0.05),
            shop.a.apply_async(after=[first.id]),
            celeriac.wait_for(event, then=shop.a.si(), timeout=timedelta(hours=1)),
            chord([shop.a.si(), shop.a.si()], shop.a.si(), app=shop.app).delay(),
        ]
        celeriac.tell(event, app=shop.app)
        shop.work(until=lambda: all(result.ready() for result in results))
        shop.flow.sweeper.sweep_due_limits()
        for chore in chores_of(shop.app):
            chore.run()
        # This is what a worker's mailbox and every reply queue do.
        with shop.app.connection_for_read() as connection, connection.SimpleQueue("temporary") as queue:
            queue.put("first")
            queue.get(timeout=60).ack()
            with pytest.raises(queue.Empty):
                queue.get(timeout=0.05)
            queue.clear()
            queue.queue.delete()

    return run


@pytest.fixture
def open_workload(tmp_path):
    (tmp_path / "celeriac.toml").write_text(POLICIES)
    plan = read_plan(tmp_path / "celeriac.toml")
    with ExitStack() as stack:

        def open_(**stores):
            shop = Shop(tmp_path, tasks=plan.tasks, queues=plan.queues, **stores)
            stack.enter_context(shop.app)
            stack.callback(shop.flow.context.close)
            return make_workload(shop)

        yield open_


@pytest.mark.slow
def test_sqlite_statements_do_not_read_the_backlog(tmp_path, monkeypatch, open_workload):
    most_steps, initialize = {}, sqlite.Connection.__init__

    def count_steps(connection, *args, **kwargs):
        initialize(connection, *args, **kwargs)
        running = ["", 0]

        def begin(statement):
            # A trigger reports its statement again.
            if statement != running[0] or not statement.startswith("DELETE"):
                running[:] = statement, 0
            most_steps.setdefault(statement, 0)

        def step():
            running[1] += 100
            most_steps[running[0]] = max(most_steps.get(running[0], 0), running[1])

        connection.set_trace_callback(begin)
        connection.set_progress_handler(step, 100)

    monkeypatch.setattr(sqlite.Connection, "__init__", count_steps)
    run = open_workload(coordination="sqlite:///coordination.db")
    run()
    columns = "messages (queue, priority, sent, envelope, due)"
    broker_rows = [
        *((columns, f"'o', 0, 1, '', {due}") for due in DUE_TIMES),
        ("receipts", "'o' || n, {later}"),
    ]
    for file, prefix, tables in (
        ("broker", "", broker_rows),
        ("results", "", RESULT_ROWS),
        ("coordination", "celeriac_", COORDINATION_ROWS),
    ):
        with closing(sqlite3.connect(tmp_path / f"{file}.db", timeout=60)) as db, db:
            insert(db, prefix, tables)
    most_steps.clear()
    run()
    assert all(
        table in " ".join(most_steps.copy()) for table in ("messages", "chord_parts", "celeriac_permits")
    )
    # Reading a row takes several steps.
    assert not {
        re.sub(r"'[^']*'|[\d.]{3,}", "?", text): steps
        for text, steps in most_steps.copy().items()
        if steps > ROWS
    }


@pytest.fixture
def counting_postgres():
    settings = {"shared_preload_libraries": "pg_stat_statements", "autovacuum": "off", "fsync": "off"}
    with running_postgres(settings=settings) as server:
        yield server.new_database()


@pytest.mark.full
@pytest.mark.slow
def test_postgres_statements_do_not_read_the_backlog(counting_postgres, open_workload, monkeypatch):
    url = f"{counting_postgres}?schema=public"
    run = open_workload(broker=url, results=url, coordination=url)

    def buffers_per_call():
        db.execute("SELECT pg_stat_statements_reset()")
        run()
        query = "SELECT query, (shared_blks_hit + shared_blks_read) / calls FROM pg_stat_statements WHERE calls > 0"
        return dict(db.execute(query).fetchall())

    with psycopg.connect(counting_postgres, autocommit=True) as db:
        db.execute("CREATE EXTENSION pg_stat_statements")
        run()
        # A backlog arrives faster than statistics are updated, so sessions have cached their plans for tiny tables.
        db.execute("VACUUM ANALYZE")
        for _ in range(2):
            before = buffers_per_call()
        columns = "messages (queue, priority, lane, size, due)"
        broker_rows = [
            *((columns, f"'o', 0, 0, 1, {due}") for due in DUE_TIMES),
            ("payloads", "-n, true, ''"),
            ("receipts", "gen_random_uuid(), {later}"),
        ]
        insert(db, "celeriac_", broker_rows + COORDINATION_ROWS)
        insert(db, "celeriac_", RESULT_ROWS, f"to_timestamp({LATER})")
        monkeypatch.setattr("celeriac.connections.postgres_connection._REPLAN_AFTER_USES", 1)
        monkeypatch.setattr("celeriac.connections.postgres_connection._REPLAN_EVERY_S", 0)
        stale = buffers_per_call()
        db.execute("ANALYZE")
        analyzed = buffers_per_call()
    assert all(name in " ".join(stale) for name in ("celeriac_fetch", "chord_parts", "celeriac_permits"))
    # Indexes have grown from one level to three. The smallest table has more than 100 pages.
    costly = {
        (statistics, text): (before.get(text), buffers)
        for statistics, costs in (("stale", stale), ("analyzed", analyzed))
        for text, buffers in costs.items()
        if buffers > 3 * before.get(text, 0) + 60 and "celeriac_" in text
    }
    assert not costly, "\n".join(map(str, costly.items()))


def test_postgres_finds_the_front_of_a_long_line_by_index(counting_postgres):
    with (
        closing(open_coordination(f"{counting_postgres}?schema=public")) as store,
        psycopg.connect(counting_postgres, autocommit=True) as db,
    ):
        assert store.permits.count_active_limits() == 0
        insert(db, "celeriac_", COORDINATION_ROWS[:1])
        db.execute("INSERT INTO celeriac_limits VALUES ('o', 1, 1)")
        db.execute("CREATE EXTENSION pg_stat_statements; ANALYZE; SELECT pg_stat_statements_reset()")
        assert [limit.first_place for limit in store.permits.limits_due_for_sweep(["o"], 1)] == [1]
        assert [task.ticket for task in store.permits.release_next_parked_tasks("o", 1)] == ["w1"]
        assert next(store.permits.iter_parked_messages("o")).ticket == "w2"
        costly = (
            "SELECT query FROM pg_stat_statements WHERE query ~ 'ORDER BY' AND shared_blks_hit / calls > 100"
        )
        assert db.execute(costly).fetchall() == []
