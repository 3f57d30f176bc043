"""Keeping the order of messages that were restored from a dump of another server.

Ready messages are ordered by the id of the transaction that made them ready. Another server's ids can be far ahead of
this one's, which would put restored messages behind all later ones. Such a row is recognized because its `txid` is
later than the transaction that wrote it.
"""

from celeriac.transports.postgres.database import SLOW_TIMEOUT_S, BrokerDatabase
from celeriac.transports.postgres.schema import NOW

_BATCH_SIZE = 10_000
#: A receipt with this key records that the messages have been checked since the server started.
_KEY = "md5('order ' || extract(epoch FROM pg_postmaster_start_time()))::uuid"
_IS_CHECKED = f"SELECT FROM {{schema}}.celeriac_receipts WHERE key = {_KEY}"
_MARK_CHECKED = (
    f"INSERT INTO {{schema}}.celeriac_receipts VALUES ({_KEY}, {NOW} + 86400) ON CONFLICT DO NOTHING"
)
#: `age` counts from this transaction's id, once it has one. A later transaction has a negative age.
_LAST_RESTORED = """
SELECT max(id) FROM {schema}.celeriac_messages
WHERE owner IS NULL AND due IS NULL AND txid > (SELECT pg_current_xact_id()::text::bigint) - age(xmin)
"""
#: Messages with the same `txid` are ordered by their id.
_MOVE_TO_FRONT = f"""
WITH moved AS (
    UPDATE {{schema}}.celeriac_messages SET txid = 0 WHERE id = ANY(ARRAY(
        SELECT id FROM {{schema}}.celeriac_messages WHERE id > %s AND id <= %s AND owner IS NULL AND due IS NULL
        ORDER BY id LIMIT {_BATCH_SIZE} FOR UPDATE SKIP LOCKED
    )) RETURNING id
)
SELECT max(id) FROM moved
"""


def move_restored_messages_to_front(database: BrokerDatabase) -> None:
    """Put restored messages ahead of those that were sent later. This reads the table once for each server start."""
    if database.execute_creating_tables(_IS_CHECKED):
        return
    ((last_id,),) = database.execute_creating_tables(_LAST_RESTORED, timeout_s=SLOW_TIMEOUT_S)
    moved_id = None if last_id is None else 0
    while moved_id is not None:
        ((moved_id,),) = database.execute_creating_tables(_MOVE_TO_FRONT, (moved_id, last_id))
    database.execute_creating_tables(_MARK_CHECKED)
