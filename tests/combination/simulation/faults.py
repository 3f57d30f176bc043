"""Fault injection and simulated time for real stores.

A hand-off is a committed transaction or a Lua script. Both are intercepted in the database drivers, so a new store
operation in Celeriac is covered without a change here.
"""

import fcntl
import os
import random
import re
import socket
import sqlite3
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeVar

import psycopg
import redis
from greenlet import getcurrent
from psycopg.pq import TransactionStatus

from celeriac.connections import postgres_listener
from celeriac.connections.postgres_connection import AutocommitConnection
from celeriac.connections.sqlite import retry_while_locked
from simulation.scenario import Fault
from simulation.scheduler import EPOCH, SCHEDULER, Process

T = TypeVar("T")

_WRITES = ("INSERT", "UPDATE", "DELETE", "REPLACE")
#: More hand-offs than this mean that a task is going round in circles.
_HAND_OFFS_AT_START, _HAND_OFFS_PER_S = 2000, 30
#: A statement of the result backend, which shares its connections with the broker.
_POSTGRES_RESULTS = re.compile(r"celeriac_(results|groups|chord)|^BEGIN")
#: The stores share their connections, so the outage of one must not keep the others from connecting.
_POSTGRES_SETUP = re.compile(r"pg_stat_get_activity|tcp_keepalives|letters_newest'|SET search_path")
#: A statement that changes rows, including a call of one of the broker's functions.
_POSTGRES_WRITE = re.compile(r"INSERT INTO|DELETE FROM|UPDATE \S+ (AS \w+ )?SET|\.celeriac_\w+\(")
#: The role of the sender whose round trips take `_DISTANCE` times as long.
DISTANT_SENDER = "sender-far"
_DISTANCE = 30
#: How many functions name the site of a hand-off.
_SITE_DEPTH = 3
_SQLITE_DEFAULT_WAIT_S = 5.0
_HARNESS = "simulation"
_CLOCK_KEY = "simulation:clock"

#: Precedes every script, and makes its time and expiry commands use the simulated clock.
_REDIS_PRELUDE = f"""
local server = redis
local redis = setmetatable({{}}, {{__index = server}})
local clock = server.call('HMGET', '{_CLOCK_KEY}', 's', 'us')
local clock_ms = clock[1] * 1000 + math.floor(clock[2] / 1000)
local function deadline(ms) return string.format('%.0f', clock_ms + ms) end
function redis.call(command, ...)
  local a = {{...}}
  if command == 'TIME' then return clock end
  if command == 'PEXPIRE' or command == 'EXPIRE' then
    a[2] = deadline(a[2] * (command == 'EXPIRE' and 1000 or 1))
    return server.call('PEXPIREAT', unpack(a))
  end
  if command == 'PTTL' then
    local at = server.call('PEXPIRETIME', a[1])
    return at < 0 and at or at - clock_ms
  end
  for i = 3, command == 'SET' and #a or 0 do
    if a[i] == 'PX' or a[i] == 'EX' then a[i], a[i + 1] = 'PXAT', deadline(a[i + 1] * (a[i] == 'EX' and 1000 or 1)) end
  end
  return server.call(command, unpack(a))
end
"""

#: ARGV: seconds, microseconds, databases. An expiry that no script has set is on the real clock, and is left to it.
_SET_REDIS_CLOCK = f"""
for database = 3, #ARGV do
  redis.call('SELECT', ARGV[database])
  redis.call('HSET', '{_CLOCK_KEY}', 's', ARGV[1], 'us', ARGV[2])
  for _, key in ipairs(redis.call('KEYS', '*')) do
    local at = redis.call('PEXPIRETIME', key)
    if at >= {EPOCH} * 1000 and at <= ARGV[1] * 1000 + ARGV[2] / 1000 then redis.call('DEL', key) end
  end
end
"""
_SCRIPT_CALL = re.compile(rb"EVALSHA\r\n\$40\r\n(\w+)")
#: The two commands that can follow the broker's fetch script start with this.
_TRACKING = b"*3\r\n$6\r\nCLIENT\r\n$7\r\nCACHING"

_RESET_POSTGRES = """
DROP SCHEMA IF EXISTS public, celeriac, simulation, broker_1, broker_2, broker_3 CASCADE;
CREATE SCHEMA public;
CREATE SCHEMA simulation;
CREATE TABLE simulation.clock AS SELECT 0::float8 AS epoch;
CREATE FUNCTION simulation.clock_timestamp() RETURNS timestamptz
    LANGUAGE sql AS 'SELECT to_timestamp(epoch) FROM simulation.clock';
ALTER DATABASE {database} SET search_path = public, simulation, pg_catalog;
ALTER DATABASE {database} SET lock_timeout = '20s';
"""


@dataclass(eq=False)
class ArmedFault:
    """A fault that is waiting for its hand-off.

    Attributes:
        skipped: The number of hand-offs that it has counted at each site.
        pinned: Once it has struck, an equivalent fault that names its site.
    """

    fault: Fault
    skipped: Counter[str] = field(default_factory=Counter)
    pinned: Fault | None = None

    def strikes(self, process: Process, stores: tuple[str, ...], site: str) -> bool:
        fault = self.fault
        if not process.name.startswith(fault.role):
            return False
        if fault.store not in ("", *stores) or fault.site not in ("", site):
            return False
        if self.skipped.total() < fault.skip:
            self.skipped[site] += 1
            return False
        self.pinned = replace(fault, site=site, skip=self.skipped[site])
        return True


@dataclass
class Outage:
    store: str
    role: str
    until: float


@dataclass
class Injector:
    """Decides what happens at each hand-off."""

    armed: list[ArmedFault] = field(default_factory=list)
    outages: list[Outage] = field(default_factory=list)
    on_fault: Callable[[Fault, str], object] = lambda fault, store: None
    latency: random.Random = field(default_factory=random.Random)
    set_server_clock: Callable[[float], object] = lambda epoch: None
    #: If Redis is the broker, a connection on which to wait for its notifications.
    redis_broker: socket.socket | None = None
    hand_offs: int = 0
    in_flight: int = 0
    _server_time: float = -1.0

    def reach(self, store: str, error: Callable[[str], Exception]) -> None:
        """Raise `error` if the calling process cannot reach the store."""
        name = SCHEDULER.process.name
        for outage in self.outages if name != "test" else ():
            if outage.store == store and name.startswith(outage.role) and SCHEDULER.now < outage.until:
                raise error("simulated outage")
        if store == "coordination":
            self.update_server_clock()

    def update_server_clock(self) -> None:
        if self._server_time != SCHEDULER.now:
            self._server_time = SCHEDULER.now
            self.set_server_clock(EPOCH + SCHEDULER.now)

    def hand_off(self, store: str, commit: Callable[[], T], error: Callable[[str], Exception]) -> T:
        process = SCHEDULER.process
        if process.name == "test":
            return commit()
        fault = self._next_fault(process, store)
        kind = fault.kind if fault else None
        if fault:
            self.on_fault(fault, store)
        if kind == "crash before":
            SCHEDULER.kill(process)
        if kind == "lost request":
            raise error("simulated lost request")
        reply = commit()
        if kind == "crash after":
            SCHEDULER.kill(process)
        if kind == "lost reply":
            raise error("simulated lost reply")
        # Other threads run during the round trip, so each seed has its own interleaving.
        self.in_flight += 1
        time.sleep(fault.duration_s if fault else self._round_trip_s(process))
        self.in_flight -= 1
        return reply

    def _round_trip_s(self, process: Process) -> float:
        duration_s = self.latency.uniform(0.0002, 0.003)
        if process.name.startswith(DISTANT_SENDER):
            return duration_s * _DISTANCE
        return duration_s

    def _next_fault(self, process: Process, store: str) -> Fault | None:
        if "lease" in getcurrent().name:
            # Most transactions of an idle worker renew its broker lease, and they hand off no task.
            return None
        self.hand_offs += 1
        if self.hand_offs > _HAND_OFFS_AT_START + _HAND_OFFS_PER_S * SCHEDULER.now:
            SCHEDULER.errors.append(f"busy loop: {self.hand_offs} hand-offs in {SCHEDULER.now:.1f} s.")
        if not self.armed:
            return None
        stores = (store,)
        if store == "coordination" and self.redis_broker is not None:
            stores = (store, "broker")
        site = describe_callers(_SITE_DEPTH)
        for armed in self.armed:
            if armed.strikes(process, stores, site):
                self.armed.remove(armed)
                return armed.fault
        return None


def describe_callers(depth: int) -> str:
    """Name the innermost public functions of Celeriac on the stack, above the storage layer."""
    frame = sys._getframe()
    names: list[str] = []
    while frame is not None and len(names) < depth:
        module = frame.f_globals.get("__name__", "")
        is_relevant = module.startswith("celeriac.") and not module.startswith(
            ("celeriac.connections", "celeriac.system", "celeriac.coordination.documents")
        )
        if is_relevant and frame.f_code.co_name[0].isalpha():
            names.append(frame.f_code.co_name)
        frame = frame.f_back
    return " < ".join(names) or "?"


INJECTOR = Injector()
_scripts: dict[bytes, bytes] = {}


def install() -> None:
    """Intercept the drivers. Call this before importing any Celeriac module that defines a Lua script."""
    _intercept_sqlite()
    _intercept_postgres()
    _intercept_redis()
    _release_file_locks_at_death()


def reset_server(url: str, *, is_broker: bool) -> None:
    """Empty the coordination store at `url`, and put it on the simulated clock."""
    if url.startswith("redis"):
        client = redis.Redis.from_url(url, client_name=_HARNESS)
        address = client.get_connection_kwargs()
        databases = range(address["db"], address["db"] + (3 if is_broker else 1))
        for database in databases:
            client.eval("redis.call('SELECT', ARGV[1]); redis.call('FLUSHDB')", 0, database)
        INJECTOR.set_server_clock = lambda epoch: client.eval(
            _SET_REDIS_CLOCK, 0, *divmod(round(epoch * 1_000_000), 1_000_000), *databases
        )
        if is_broker:
            INJECTOR.redis_broker = socket.create_connection((address["host"], address["port"]))
            SCHEDULER.are_sockets_settled = True
    elif url.startswith("postgresql"):
        connection: Any = psycopg.connect(url, autocommit=True)
        connection.pgconn.exec_(_RESET_POSTGRES.format(database=connection.info.dbname).encode())
        INJECTOR.set_server_clock = lambda epoch: connection.pgconn.exec_(
            b"UPDATE simulation.clock SET epoch = %r" % epoch
        )


def _sqlite_error(message: str) -> Exception:
    error = sqlite3.OperationalError(f"disk I/O error ({message})")
    error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_IOERR, "SQLITE_IOERR"
    return error


def _intercept_sqlite() -> None:
    connect = sqlite3.connect

    def connect_intercepted(
        database: str, *args: Any, factory: Any = sqlite3.Connection, **options: Any
    ) -> Any:
        store = Path(str(database).partition("?")[0]).stem.partition("-")[0]
        # SQLite's own wait for a lock takes real time, in which the simulated process that holds it cannot run.
        lock_wait_s = options.get("timeout", _SQLITE_DEFAULT_WAIT_S)
        if store == "outbox":
            options["timeout"] = 0

        class PatientCursor(sqlite3.Cursor):
            def execute(self, sql: str, parameters: Any = ()) -> Any:
                return retry_while_locked(super().execute, lock_wait_s, sql, parameters)

        class Intercepted(factory):
            committed_changes = 0

            def cursor(self, *args: Any) -> Any:
                INJECTOR.reach(store, _sqlite_error)
                if store == "outbox":
                    return super().cursor(PatientCursor)
                return super().cursor(*args)

            def execute(self, sql: str, parameters: Any = ()) -> Any:
                execute = super().execute
                if sql == "COMMIT":
                    return self._commit(lambda: execute(sql))
                if not sql.startswith("ROLLBACK"):
                    INJECTOR.reach(store, _sqlite_error)
                if self.isolation_level is None and not self.in_transaction and sql.startswith(_WRITES):
                    return INJECTOR.hand_off(store, lambda: execute(sql, parameters), _sqlite_error)
                return execute(sql, parameters)

            def commit(self) -> None:
                self._commit(partial(retry_while_locked, super().commit, lock_wait_s))

            def _commit(self, commit: Callable[[], T]) -> T:
                if self.total_changes == self.committed_changes:
                    return commit()
                self.committed_changes = self.total_changes
                # kombu's global pool can lend a stock sender the connection of another simulated process.
                if roll_back not in SCHEDULER.process.cleanups:
                    SCHEDULER.process.cleanups.append(roll_back)
                try:
                    return INJECTOR.hand_off(store, commit, _sqlite_error)
                except sqlite3.OperationalError:
                    self.rollback()
                    raise

        def roll_back() -> None:
            with suppress(sqlite3.ProgrammingError):  # already closed
                connection.rollback()

        connection = connect(database, *args, factory=Intercepted, **options)
        SCHEDULER.process.cleanups.append(roll_back)
        return connection

    sqlite3.connect = sqlite3.dbapi2.connect = connect_intercepted


def _intercept_postgres() -> None:
    commit, execute, fetch_value = (
        psycopg.Connection.commit,
        psycopg.Cursor.execute,
        AutocommitConnection.fetch_value,
    )

    def run(connection: Any, query: str, send: Callable[[], T]) -> T:
        if not hasattr(connection, "store"):
            SCHEDULER.process.cleanups.append(lambda: _disconnect(connection))
        connection.store = _postgres_store(connection, query)
        INJECTOR.reach(connection.store, psycopg.OperationalError)
        INJECTOR.update_server_clock()
        is_committed = connection.autocommit and connection.info.transaction_status == TransactionStatus.IDLE
        if is_committed and _POSTGRES_WRITE.search(query):
            return INJECTOR.hand_off(connection.store, send, psycopg.OperationalError)
        reply = send()
        if "pg_notify" in query:
            notifications.count += 1
            for fiber in notifications.waiters:
                SCHEDULER.wake(fiber)
        return reply

    def commit_intercepted(connection: Any) -> None:
        store = getattr(connection, "store", "coordination")
        try:
            INJECTOR.hand_off(store, lambda: commit(connection), psycopg.OperationalError)
        except psycopg.OperationalError:
            connection.rollback()
            raise

    def execute_intercepted(cursor: Any, query: Any, *args: Any, **options: Any) -> Any:
        if isinstance(query, bytes) and query.startswith(b'SET search_path = "'):
            query += b", simulation, pg_catalog"  # Keep the simulated clock.
        return run(cursor.connection, str(query), lambda: execute(cursor, query, *args, **options))

    def fetch_value_intercepted(session: AutocommitConnection, statement: str, *values: str | bytes) -> bytes:
        query = f"{statement} {values[0]!r}" if "pg_notify" in statement else statement
        return run(session, query, lambda: fetch_value(session, statement, *values))

    def pipeline_intercepted(session: AutocommitConnection, statements: Any, **options: Any) -> Any:
        def send() -> Any:
            if statements[-1][0] != "COMMIT":
                return run_pipeline(session, statements, **options)
            return INJECTOR.hand_off(
                "coordination", lambda: run_pipeline(session, statements), psycopg.OperationalError
            )

        return run(session, "a pipeline", send)

    def wait_intercepted(waker: Any, timeout_s: float, connection: Any = None) -> None:
        """Wait in simulated time."""
        if connection is None or connection.seen_notifications == notifications.count:
            notifications.waiters.append(getcurrent())
            wait_for_input(waker, timeout_s)
            notifications.waiters.remove(getcurrent())

    def notifies_intercepted(connection: Any, *, timeout: float) -> Iterator[psycopg.Notify]:
        """Collect every notification that has been committed, with a round trip."""
        INJECTOR.reach(connection.store, psycopg.OperationalError)
        if connection.seen_notifications != notifications.count:
            connection.seen_notifications = notifications.count
            connection.pgconn.exec_(b"SELECT")
            while raw := connection.pgconn.notifies():
                yield psycopg.Notify(raw.relname.decode(), raw.extra.decode(), raw.be_pid)

    wait_for_input, postgres_listener._wait = postgres_listener._wait, wait_intercepted
    notifications = SimpleNamespace(count=0, waiters=[])
    run_pipeline, AutocommitConnection.run_pipeline = AutocommitConnection.run_pipeline, pipeline_intercepted
    psycopg.Connection.seen_notifications = 0
    psycopg.Connection.commit, AutocommitConnection.fetch_value = commit_intercepted, fetch_value_intercepted
    psycopg.Cursor.execute, psycopg.Connection.notifies = execute_intercepted, notifies_intercepted


def _postgres_store(connection: Any, query: str) -> str:
    if _POSTGRES_SETUP.search(query):
        return "any store"
    if isinstance(connection, AutocommitConnection) and connection.borrower != "sql":
        return "results" if _POSTGRES_RESULTS.search(query) else "broker"
    return "outbox" if connection.info.parameter_status("application_name") == "outbox" else "coordination"


def _disconnect(connection: Any) -> None:
    if not connection.closed:
        # Closing alone would release the locks at some later, real time.
        connection.pgconn.exec_(b"ROLLBACK")
        connection.close()


def _reach_redis() -> None:
    """If one server is both the broker and the store, an outage of either affects both."""
    if INJECTOR.redis_broker is not None:
        INJECTOR.reach("broker", redis.ConnectionError)
    INJECTOR.reach("coordination", redis.ConnectionError)


def _finish_redis_iteration() -> None:
    """Wait until a Redis broker has sent the notifications of every request that it has started to answer."""
    if INJECTOR.redis_broker is not None:
        INJECTOR.redis_broker.sendall(b"PING\r\n")
        INJECTOR.redis_broker.recv(16)


def _hand_off_to_redis[T](call: Callable[[], T]) -> T:
    def commit() -> T:
        reply = call()
        _finish_redis_iteration()
        return reply

    return INJECTOR.hand_off("coordination", commit, redis.ConnectionError)


def _intercept_redis() -> None:
    from celeriac.connections.scripts import LuaScript

    define = LuaScript.__init__

    def define_intercepted(script: LuaScript, text: str) -> None:
        define(script, _REDIS_PRELUDE + text)
        _scripts[script.sha] = script.text

    LuaScript.__init__ = define_intercepted

    loaded: set[bytes] = set()
    base = redis.connection.AbstractConnection
    send, read = base.send_packed_command, base.read_response

    def send_intercepted(connection: Any, command: Any, check_health: bool = True) -> None:
        if connection.client_name == _HARNESS:
            return send(connection, command, check_health)
        _reach_redis()
        packet = b"".join(command) if isinstance(command, list) else b""
        is_tracked, found = _TRACKING in packet, _SCRIPT_CALL.search(packet)
        if found is None or found[1] not in _scripts:  # kombu's scripts only maintain bindings.
            send(connection, command, check_health)
            for _ in range(2):  # The first PING may be answered before the command.
                _finish_redis_iteration()
            return None

        if found[1] not in loaded:
            # The server's cache depends on earlier scenarios, so a miss must not count as a hand-off.
            send(connection, connection.pack_command("SCRIPT", "LOAD", _scripts[found[1]]))
            read(connection)
            loaded.add(found[1])

        def call() -> list[Any]:
            send(connection, command, check_health)
            return [read(connection) for _ in range(3 if is_tracked else 1)]

        connection.replies = _hand_off_to_redis(call)
        return None

    def read_intercepted(connection: Any, *args: Any, **options: Any) -> Any:
        replies = getattr(connection, "replies", None)
        return replies.pop(0) if replies else read(connection, *args, **options)

    base.send_packed_command = send_intercepted
    base.read_response = read_intercepted


def _release_file_locks_at_death() -> None:
    flock = fcntl.flock

    def flock_intercepted(descriptor: int, operation: int) -> None:
        while True:
            try:
                flock(descriptor, operation | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if operation & fcntl.LOCK_NB:
                    raise
                time.sleep(0.01)
        process, inode = SCHEDULER.process, os.fstat(descriptor).st_ino
        holders[descriptor] = process

        def unlock() -> None:
            with suppress(OSError):  # already closed
                if holders[descriptor] is process and os.fstat(descriptor).st_ino == inode:
                    flock(descriptor, fcntl.LOCK_UN)

        process.cleanups.append(unlock)

    holders: dict[int, Process] = {}
    fcntl.flock = flock_intercepted
