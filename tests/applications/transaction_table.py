"""Sends a call in every way, in every kind of transaction of a Django site, and reports what has reached the broker.

This runs inside the site, which has a second database and no worker. See `test_transaction_table.py`.
"""

import asyncio
import os
import signal
import sqlite3
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from functools import partial
from uuid import uuid4

from asgiref.sync import async_to_sync
from celery import chord, current_app, group
from django.core.handlers.base import BaseHandler
from django.db import DatabaseError, connection, connections, transaction

import celeriac
from celeriac.control.storage.outbox import flush_outbox, read_outbox_report
from celeriac.publish.outbox import leases
from celeriac.publish.outbox.keeper import Keeper, get_keeper
from celeriac.runtime import System
from support.messages import take_all

app = current_app._get_current_object()
note, once, in_turn = (app.tasks[f"shop.{name}"] for name in ("note", "once", "in_turn"))


@celeriac.task(app=app, name="shop.typed")
def typed(name): ...


async def from_a_receiver(name):
    note.delay(name)


async def from_a_thread(name):
    await asyncio.to_thread(note.delay, name)


WAYS = {
    "delay": note.delay,
    "delay_on_commit": note.delay_on_commit,
    "send_task": lambda name: app.send_task(note.name, [name]),
    "chosen id": lambda name: note.apply_async([name], task_id=name),
    "expiring": lambda name: note.apply_async([name], expires=3600),
    "unique": once.delay,
    "ordered": in_turn.delay,
    "chain": lambda name: (note.si(name) | note.si("next")).delay(),
    "group": lambda name: group(note.si(name)).delay(),
    "chord": lambda name: chord([note.si(name)], note.si("body")).delay(),
    "send_many": lambda name: celeriac.send_many([note.si(name)]),
    "adelay": async_to_sync(typed.adelay),
    "async receiver": async_to_sync(from_a_receiver),
    "thread of a receiver": async_to_sync(from_a_thread),
}


def send_all():
    for way, send in WAYS.items():
        send(f"{way}:{uuid4()}")


def arrived():
    """Take the messages from the broker, and return the ways in which they were sent, in order."""
    return [message.decode()[0][0].partition(":")[0] for message in take_all(app)]


def execute(statement, alias="default"):
    with connections[alias].cursor() as cursor:
        cursor.execute(statement)


# The kinds of connection. Each opens a transaction, and yields the alias of the innermost one.


@contextmanager
def plain(first_statement=None):
    with transaction.atomic():
        if first_statement:
            execute(first_statement)
        yield "default"


@contextmanager
def in_outbox_block():
    with transaction.atomic(), celeriac.outbox():
        yield "default"


@contextmanager
def nested(*aliases):
    with ExitStack() as stack:
        for alias in aliases:
            stack.enter_context(transaction.atomic(alias))
        yield aliases[-1]


@contextmanager
def with_locked_outbox():
    if connection.vendor == "sqlite":
        with (
            closing(sqlite3.connect(connection.settings_dict["NAME"])) as writer,
            plain("SELECT * FROM shop_order"),
        ):
            writer.execute("BEGIN IMMEDIATE")
            yield "default"
        return
    with closing(connection.copy()) as other, other.cursor() as cursor:
        cursor.execute("BEGIN; LOCK TABLE celeriac_outbox")
        with plain():
            yield "default"


CONNECTIONS = {
    "plain": plain,
    "outbox()": in_outbox_block,
    "second database": partial(nested, "second"),
    "second database inside": partial(nested, "default", "second"),
    "second database outside": partial(nested, "second", "default"),
    "restricted role": partial(plain, "SET LOCAL ROLE pg_monitor"),
    "read only": partial(plain, "SET TRANSACTION READ ONLY"),
    "busy": with_locked_outbox,
}


# The ways for a transaction to end. Each opens one with `begin`.


def last_to_commit(begin):
    return begin.args[0] if begin.func is nested else "default"


def commit(begin):
    with begin():
        send_all()
        early = arrived()
    assert early == [], early


def rollback(begin):
    with begin() as alias:
        send_all()
        transaction.set_rollback(True, alias)


def exception(begin):
    with suppress(KeyError), begin():
        send_all()
        raise KeyError


def released_savepoint(begin):
    with begin() as alias:
        with transaction.atomic(alias):
            send_all()
        transaction.clean_savepoints(alias)
        with transaction.atomic(alias):
            transaction.set_rollback(True, alias)


def rolled_back_savepoint(begin):
    with begin() as alias, transaction.atomic(alias):
        send_all()
        transaction.set_rollback(True, alias)


def rolled_back_manual_savepoint(begin):
    with begin() as alias:
        savepoint = transaction.savepoint(alias)
        send_all()
        transaction.savepoint_rollback(savepoint, alias)


def failing_earlier_hook(begin):
    with suppress(ZeroDivisionError), begin():
        transaction.on_commit(lambda: 1 / 0, last_to_commit(begin))
        send_all()


def caught_sql_error(begin):
    """On PostgreSQL, the COMMIT then becomes a rollback."""
    with begin() as alias:
        send_all()
        with suppress(DatabaseError):
            execute("SELECT * FROM missing", alias)
        if connections[alias].vendor == "sqlite":
            transaction.set_rollback(True, alias)


def between_hooks(begin):
    seen = []
    with begin():
        last = last_to_commit(begin)
        transaction.on_commit(lambda: seen.append(arrived()), last)
        send_all()
        transaction.on_commit(lambda: seen.append(arrived()), last)
    assert seen == [[], list(WAYS)], seen


def request(begin, *, fails):
    def view():
        send_all()
        if fails:
            raise KeyError

    connection.settings_dict["ATOMIC_REQUESTS"] = True
    with suppress(KeyError), nullcontext() if begin.func is plain and not begin.args else begin():
        BaseHandler().make_view_atomic(view)()


def without_autocommit(end):
    transaction.set_autocommit(False)
    execute("INSERT INTO shop_order (name, is_paid) VALUES ('ann', false)")
    send_all()
    end()
    ways = arrived()
    transaction.set_autocommit(True)
    return ways + arrived()


ENDINGS = {
    "commit": commit,
    "released savepoint": released_savepoint,
    "failing earlier hook": failing_earlier_hook,
    "request": partial(request, fails=False),
    "failing request": partial(request, fails=True),
    "rollback": rollback,
    "exception": exception,
    "rolled-back savepoint": rolled_back_savepoint,
    "rolled-back manual savepoint": rolled_back_manual_savepoint,
    "caught SQL error": caught_sql_error,
    "between hooks": between_hooks,
}


def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def kill(begin, point):
    """Kill a sender at a point, and then relay what it has left."""
    connections.close_all()
    child = os.fork()
    if child == 0:
        try:
            leases.LEASE_S = 0.0
            if point == "after the first send":
                Keeper.settle = die
            with begin():
                if point == "at the commit":
                    transaction.on_commit(die)
                send_all()
                if point == "before the commit":
                    die()
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
    flush_outbox(app.celeriac.plan, app)


def fill_table(kinds):
    """Return what has arrived, by connection and ending."""
    table = {}
    for kind in kinds:
        begin = partial(CONNECTIONS[kind])
        for name, end in ENDINGS.items():
            end(begin)
            table[f"{kind}, {name}"] = arrived()
    table["manual, commit"] = without_autocommit(transaction.commit)
    table["manual, rollback"] = without_autocommit(transaction.rollback)
    assert get_keeper(app).finish()
    assert read_outbox_report(System.loaded(app.celeriac.plan, app)).tasks == 0
    for point in ("before the commit", "at the commit", "after the first send"):
        kill(plain, point)
        table[f"plain, killed {point}"] = arrived()
    return table
