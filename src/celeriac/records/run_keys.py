"""The keys of recorded runs, stored as salted digests. Like the statistics, the tables have no Alembic revision.

The keys are not in the runs, because a recorder of an earlier release drops the fields that it does not know. The
database deletes a digest with its run, whichever release prunes that.
"""

import secrets
from collections.abc import Iterable
from contextlib import suppress

from sqlalchemy import BigInteger, Column, Connection, ForeignKey, Index, MetaData, String, Table, inspect
from sqlalchemy.exc import ProgrammingError

from celeriac.connections.sql import insert_function_for_dialect
from celeriac.records.key_match import digest_key
from celeriac.records.run import Run
from celeriac.records.schema import runs

run_keys = Table(
    "run_keys",
    MetaData(),
    Column("task_id", String(512), ForeignKey(runs.c.task_id, ondelete="CASCADE"), primary_key=True),
    Column("task", String(512)),
    # It is null if the call is known to have no key.
    Column("digest", BigInteger),
    Index("run_keys_by_digest", "digest"),
    Index("run_keys_by_task", "task"),
)
run_key_salt = Table("run_key_salt", run_keys.metadata, Column("salt", String(32), primary_key=True))


def read_salt(connection: Connection) -> str:
    """Return the salt, or "" if no key has been recorded. The tables may not exist then."""
    has_table = inspect(connection).has_table(run_key_salt.name)
    return (has_table and connection.scalar(run_key_salt.select())) or ""


def store_keys(connection: Connection, batch: Iterable[Run]) -> None:
    """Store the keys that some stored runs have reported. The caller must hold the merge lock."""
    keyed = {run.task_id: (run.description.task, run.key) for run in batch if run.key is not None}
    if not keyed:
        return
    insert = insert_function_for_dialect(connection.dialect)(run_keys)
    new = {name: insert.excluded[name] for name in ("task", "digest")}
    # The history must be stored even if the user may not create tables. A search then reports the missing keys.
    with suppress(ProgrammingError), connection.begin_nested():
        if not (salt := read_salt(connection)):
            run_keys.metadata.create_all(connection)
            connection.execute(run_key_salt.insert().values(salt=(salt := secrets.token_hex(16))))
        rows = [
            {"task_id": task_id, "task": task, "digest": digest_key(salt, key) if key else None}
            for task_id, (task, key) in keyed.items()
        ]
        connection.execute(insert.on_conflict_do_update(index_elements=["task_id"], set_=new), rows)
