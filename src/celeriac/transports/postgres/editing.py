"""Listing, cancelling and rescheduling individual messages."""

from collections.abc import Collection, Sequence

lazy from psycopg.rows import TupleRow

from celeriac.message import TaskMessage
from celeriac.message.codec import rewrite_envelope
from celeriac.message.wire import MessageFilter, add_revoked_header
from celeriac.transports.postgres.queues import PublishingChannel
from celeriac.transports.postgres.rows import (
    IS_EARLY,
    STORED_ROW_COLUMNS,
    deferral_reason_and_send_time,
    encode_body,
    escape_text_for_postgres,
    to_postgres_array_literal,
    to_stored_row,
)
from celeriac.transports.postgres.schema import NOW, clock_offset_sql
from celeriac.transports.sql import SEARCHED_COLUMNS, RowMessage, Waiting, search_sql

_ROWS = f"SELECT {SEARCHED_COLUMNS} FROM {{schema}}.celeriac_messages"
#: The highest lane is delivered first.
_READY_ROWS = f"""
SELECT m.* FROM unnest(%(queues)s::text[]) AS wanted, generate_series(29, 0, -1) AS level, LATERAL (
    {_ROWS} WHERE queue = wanted AND lane = level AND owner IS NULL AND due IS NULL ORDER BY txid, id LIMIT %(limit)s
) AS m"""
_DELAYED_ROWS = f"""
SELECT m.* FROM unnest(%(queues)s::text[]) AS wanted, LATERAL (
    {_ROWS} WHERE queue = wanted AND due IS NOT NULL ORDER BY due LIMIT %(limit)s
) AS m"""
_FIRST_ROWS = {
    "delayed": _DELAYED_ROWS,
    "ready": _READY_ROWS,
    "all": f"{_READY_ROWS} UNION ALL {_DELAYED_ROWS}",
}
_IS_CHOSEN = (
    "task IS NOT NULL AND queue = ANY(%(queues)s) AND (%(ids)s::text[] IS NULL OR task_id = ANY(%(ids)s))"
)
_CLOCK_OFFSET = clock_offset_sql("%(now)s")
_MESSAGES = (
    f"SELECT {STORED_ROW_COLUMNS} FROM {{schema}}.celeriac_messages AS m JOIN "
    f"{{schema}}.celeriac_payloads AS p USING (id)"
)
#: Both changes lock the message's row before its payload, like an acknowledgement.
_WITHDRAW = f"""
WITH changes AS (
    SELECT * FROM unnest(%(ids)s::bigint[], %(envelopes)b::bytea[]) AS c (id, envelope)
), hidden AS (
    UPDATE {{schema}}.celeriac_messages SET due = greatest(%(until)s + {_CLOCK_OFFSET}, {NOW}),
        deferred_by = NULL
    WHERE id = ANY(%(ids)s::bigint[]) AND owner IS NULL RETURNING id
)
UPDATE {{schema}}.celeriac_payloads AS p SET envelope = c.envelope FROM changes AS c
WHERE p.id = ANY(ARRAY(SELECT id FROM hidden)) AND p.id = c.id RETURNING p.id
"""
_REWRITE = f"""
WITH delayed AS (
    SELECT id FROM {{schema}}.celeriac_messages WHERE id = %(id)s AND due IS NOT NULL FOR UPDATE
), changed AS (
    UPDATE {{schema}}.celeriac_payloads
    SET envelope = %(envelope)s, body = coalesce(%(body)s, body), is_text = is_text AND %(body)s::bytea IS NULL
    WHERE id = (SELECT id FROM delayed) AND envelope = %(old_envelope)s AND body IS NOT DISTINCT FROM %(old_body)s
    RETURNING id, length(envelope) + coalesce(length(body), 0) AS size
)
UPDATE {{schema}}.celeriac_messages AS m SET due = greatest(%(due)s + {_CLOCK_OFFSET}, {NOW}),
    task = %(task)s, size = changed.size, deferred_by = %(deferred_by)s, first_sent = %(first_sent)s
FROM changed WHERE m.id = changed.id RETURNING m.id
"""
#: The key is added to the envelope, so that a worker that receives such a message still waits for its `eta`.
_MAKE_READY_EARLY = f"""
WITH ready AS (
    UPDATE {{schema}}.celeriac_messages SET due = NULL, txid = DEFAULT WHERE id = ANY(ARRAY(
        SELECT id FROM {{schema}}.celeriac_messages WHERE queue = %s AND due IS NOT NULL
        ORDER BY due LIMIT %s FOR UPDATE SKIP LOCKED
    )) RETURNING id
), marked AS (
    UPDATE {{schema}}.celeriac_payloads SET envelope = '{{"{IS_EARLY}":true,'::bytea || substr(envelope, 2)
    WHERE id = ANY(ARRAY(SELECT id FROM ready)) AND substr(envelope, 1, 2) = '{{"'::bytea
)
SELECT id FROM ready
"""


class MessageEditingChannel(PublishingChannel):
    """Implements `celeriac.transports.driver.EditableChannel`."""

    def _search_waiting_tasks(
        self, queues: Sequence[str], choice: MessageFilter, waiting: Waiting, after_id: int | None, limit: int
    ) -> list[TupleRow]:
        task_ids = None if choice.ids is None else list(map(escape_text_for_postgres, choice.ids))
        page = _FIRST_ROWS[waiting] if after_id is None else f"{_ROWS} WHERE id > %(after_id)s ORDER BY id"
        rows = self.database.read_from_indexes(
            search_sql(f"{page} LIMIT %(limit)s", waiting, _IS_CHOSEN),
            {"after_id": after_id, "queues": list(dict.fromkeys(queues)), "ids": task_ids, "limit": limit},
        )
        return rows or [(0, None, None, None, 0)]

    def _mark_revoked_and_hide(self, ids: Sequence[int], until: float | None) -> list[RowMessage]:
        condition = "m.id = ANY(%s::bigint[]) AND m.owner IS NULL"
        messages = self._read_unrevoked_messages(condition, to_postgres_array_literal(ids))
        if until is None or not messages:
            return messages
        values = {
            "ids": to_postgres_array_literal(message.celeriac_stored.id for message in messages),
            "envelopes": [add_revoked_header(message.celeriac_stored.envelope) for message in messages],
            "until": until,
            "now": self.connection.clock.wall(),
        }
        hidden = {number for (number,) in self.database.execute_creating_tables(_WITHDRAW, values)}
        return [message for message in messages if message.celeriac_stored.id in hidden]

    def _read_unrevoked_messages(self, condition: str, *values: object) -> list[RowMessage]:
        rows = self.database.execute_if_tables_exist(f"{_MESSAGES} WHERE {condition} ORDER BY m.id", values)
        return self._to_unrevoked_messages(map(to_stored_row, rows))

    def delete_hidden_messages(self, messages: Sequence[RowMessage]) -> None:
        """Delete messages that `hide_and_revoke_matching` returned, after writing their buffered results."""
        self.connection.before_acks.flush()
        self.database.execute_if_tables_exist(
            "WITH gone AS (DELETE FROM {schema}.celeriac_messages WHERE id = ANY(%s::bigint[]) AND owner IS NULL"
            " RETURNING id) DELETE FROM {schema}.celeriac_payloads WHERE id = ANY(ARRAY(SELECT id FROM gone))",
            (to_postgres_array_literal(int(message.delivery_tag) for message in messages),),
        )

    def mark_reserved_tasks_revoked(self, queues: Sequence[str], ids: Collection[str]) -> None:
        """Mark fetched tasks as revoked, so that they do not run again if their worker dies."""
        condition = "m.owner IS NOT NULL AND m.queue = ANY(%s) AND m.task_id = ANY(%s)"
        task_ids = list(map(escape_text_for_postgres, ids))
        for message in self._read_unrevoked_messages(condition, list(queues), task_ids):
            stored = message.celeriac_stored
            self.database.execute_creating_tables(
                "UPDATE {schema}.celeriac_payloads SET envelope = %s WHERE id = %s",
                (add_revoked_header(stored.envelope), stored.id),
            )

    def make_delayed_messages_ready(self, queue: str, at_most: int) -> int:
        """Make delayed messages ready before they are due, and return their number."""
        return len(self.database.execute_if_tables_exist(_MAKE_READY_EARLY, (queue, at_most)))

    def replace_delayed_message(self, message: RowMessage, new: TaskMessage) -> bool:
        """Replace a message that `find_delayed_task_message` returned.

        Return False if it has changed or is no longer delayed.
        """
        stored = message.celeriac_stored
        deferred_by, first_sent = deferral_reason_and_send_time(new.headers)
        values = {
            "id": stored.id,
            "old_envelope": stored.envelope,
            "old_body": encode_body(stored.body),
            "envelope": rewrite_envelope(stored.envelope, new),
            "body": new.body,
            "task": escape_text_for_postgres(new.headers["task"]),
            "due": new.due_at,
            "now": self.connection.clock.wall(),
            "deferred_by": deferred_by,
            "first_sent": first_sent,
        }
        is_changed = bool(self.database.execute_creating_tables(_REWRITE, values))
        self.connection.notify_queue_consumers([stored.queue])
        return is_changed
