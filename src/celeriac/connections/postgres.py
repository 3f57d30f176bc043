"""What the stores on PostgreSQL share: their connection parameters, the errors that they retry, and when pools grow."""

from typing import Literal

#: Whose tables a connection uses: those of the records, those of another store, or the application's own.
type TableOwner = Literal["records", "store", "application"]
_OWNERS: dict[str, TableOwner] = {"state": "records", "outbox": "application"}

#: libpq parameters that the URL can override. The kernel closes a connection whose peer is silent for 15 s.
LIBPQ_DEFAULTS = {
    "application_name": "celeriac",
    "keepalives_idle": 5,
    "keepalives_interval": 5,
    "keepalives_count": 2,
    "tcp_user_timeout": 15_000,
}
#: The SQLSTATE of a write on a standby, including a demoted primary.
READ_ONLY_STATE = "25006"
#: The SQLSTATE prefixes of transient failures: lost connections, deadlocks, exhausted resources, lock conflicts,
#: operator intervention, system errors and idle-transaction timeouts.
TRANSIENT_STATES = ("08", "40", "53", "55006", "55P03", "57", "58", "25P03", READ_ONLY_STATE)
#: A failed connection attempt has no SQLSTATE, so this is recognized by the text of PostgreSQL or PgBouncer.
_EXHAUSTED = ("too many clients", "too many connections", "connection slots", "no more connections")
#: How long a thread waits for a busy connection before it opens another: alone, and in a crowd of this size.
GROW_AFTER_S, CROWD_GROW_AFTER_S, _CROWD = 0.25, 0.02, 4
#: The same where connections are scarce. A slow server must not make every process open another one.
FRUGAL_GROW_AFTER_S = 2.0


def owner_of(store: str) -> TableOwner:
    """Return the owner of the tables of one of the plan's stores."""
    return _OWNERS.get(store, "store")


def is_out_of_connections(error: Exception) -> bool:
    """Return whether a psycopg exception says that the server has no free connection."""
    state = getattr(error, "sqlstate", None)
    return state == "53300" if state else any(phrase in str(error) for phrase in _EXHAUSTED)


def should_open_connection(waited_s: float, waiting_threads: int, patience_s: float = 0.0) -> bool:
    """Return whether a thread that is waiting for a busy connection should open another.

    The few background threads of a process take turns on one connection, unless a statement is slow.
    """
    return waited_s >= (CROWD_GROW_AFTER_S if waiting_threads >= _CROWD else max(GROW_AFTER_S, patience_s))
