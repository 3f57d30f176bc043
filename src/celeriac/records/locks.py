"""PostgreSQL advisory locks that serialize writes to the records."""

from contextlib import suppress

from sqlalchemy import Connection, text
from sqlalchemy.exc import ProgrammingError

#: How long the holder of a lock may leave the server waiting. It is below the lock timeout, so that one retry suffices.
STALLED_AFTER_S = 14.0
_END_STALLED_HOLDER = text("""
SELECT pg_terminate_backend(pid) FROM pg_catalog.pg_locks JOIN pg_catalog.pg_stat_activity USING (pid)
WHERE locktype = 'advisory' AND granted AND classid = 0 AND objid::bigint = :key AND objsubid = 1
  AND datname = current_database() AND wait_event_type = 'Client'
  AND state_change < clock_timestamp() - make_interval(secs => :stalled_s)
""")


def lock_until_commit(connection: Connection, key: int) -> None:
    """Wait for a lock, after ending the session of a holder whose client has vanished.

    No server timeout applies in the middle of a pipelined batch, and a proxy may keep answering the keepalives.
    """
    if connection.scalar(text("SELECT pg_try_advisory_xact_lock(:key)"), {"key": key}):
        return
    # Some hosted servers do not allow this.
    with suppress(ProgrammingError), connection.begin_nested():
        connection.execute(_END_STALLED_HOLDER, {"key": key, "stalled_s": STALLED_AFTER_S})
    connection.execute(text("SELECT pg_advisory_xact_lock(:key)"), {"key": key})
