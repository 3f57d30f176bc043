"""Chord state in two SQL tables. `celeriac.backends.chords` describes the states."""

from contextlib import AbstractContextManager
from itertools import islice
lazy from collections.abc import Callable

from celeriac.backends.base import Payload
from celeriac.backends.chords import (
    ChordAction,
    ChordProgress,
    FinishedHeaderTask,
    HeaderTaskOutcome,
    decide_chord_action,
)
from celeriac.backends.sql_tables import (
    Execute,
    ResultsDatabase,
    delete_batch_of_rows,
    escape_id_for_database,
    expired_condition,
    stored_result_and_superseded_query,
    write_decision_parameters,
)
lazy from celeriac.internals.backends import ResultRecord

#: How long the marker of a task that was added to a chord is kept.
_ADDED_MARKER_TTL_S = 3600.0
#: The id prefix of manifests, which are stored in the groups table. A new table would lock out earlier releases.
_MANIFEST_PREFIX = "celeriac-chord:"
#: Sorts after all of those ids, also in a collation that ignores punctuation.
_MANIFESTS_END = "celeriac-chore"
_IDS_PER_READ = 500


class SqlChordStore:
    """The `celeriac.backends.chords.ChordStore` of an SQL database.

    Args:
        database: The results database.
        decode: Decodes a part's payload.
        keep_s: The lifetime of an unfinished chord.
        keep_fired_s: The lifetime of a fired chord.
    """

    def __init__(
        self,
        database: ResultsDatabase,
        decode: Callable[[Payload], ResultRecord],
        *,
        keep_s: float | None,
        keep_fired_s: float | None,
    ) -> None:
        self._database, self._decode = database, decode
        self._keep_s, self._keep_fired_s = keep_s, keep_fired_s
        sql = database.dialect
        self._expiry_expression = sql.later
        self._chords, self._parts = f"{sql.prefix}chords", f"{sql.prefix}chord_parts"
        self._groups = f"{sql.prefix}groups"
        self._write_decision_query = stored_result_and_superseded_query(sql)

    def set_expected_size(self, group_id: str, size: int, note: bytes = b"") -> None:
        with self._database.transaction() as execute:
            # In Celery 5.5 and 5.6, a group that ends a chain in the header later reports its own, smaller size.
            larger = "CASE WHEN c.size > excluded.size THEN c.size ELSE excluded.size END"
            self._upsert_chord_column(execute, group_id, "size", size, larger)
            if note:
                execute(
                    f"INSERT INTO {self._groups} (group_id, payload, expires_at) "
                    f"VALUES (:id, :payload, {self._expiry_expression}) ON CONFLICT DO NOTHING",
                    {"id": _manifest_row_id(group_id), "payload": note, "keep_s": self._keep_s},
                )

    def count_task_added_to_chord(self, group_id: str, task_id: str) -> None:
        with self._database.transaction() as execute:
            # The marker makes the call idempotent, in case its reply is lost and it is retried.
            note = {
                "id": escape_id_for_database(f"added:{task_id}"),
                "payload": b"",
                "keep_s": _ADDED_MARKER_TTL_S,
            }
            is_new = execute(
                f"INSERT INTO {self._groups} (group_id, payload, expires_at) VALUES (:id, :payload, "
                f"{self._expiry_expression}) "
                "ON CONFLICT DO NOTHING",
                note,
            ).rowcount
            if is_new:
                self._upsert_chord_column(execute, group_id, "added", 1, "c.added + 1")

    def store_nested_header_structure(self, group_id: str, payload: Payload) -> None:
        with self._database.transaction() as execute:
            self._upsert_chord_column(execute, group_id, "header", _to_bytes(payload), "excluded.header")

    def _upsert_chord_column(
        self, execute: Execute, group_id: str, column: str, value: object, update: str
    ) -> None:
        execute(
            f"INSERT INTO {self._chords} AS c (group_id, {column}, expires_at) VALUES (:id, :value, "
            f"{self._expiry_expression}) "
            f"ON CONFLICT (group_id) DO UPDATE SET {column} = {update}, expires_at = excluded.expires_at "
            "WHERE c.state <> 'fired'",
            {"id": escape_id_for_database(group_id), "value": value, "keep_s": self._keep_s},
        )

    def record_header_task_outcome(self, part: HeaderTaskOutcome) -> ChordAction:
        chord: dict[str, object] = {"id": escape_id_for_database(part.group_id), "keep_s": self._keep_s}
        with self._begin_header_task_transaction(part) as execute:
            execute(
                f"INSERT INTO {self._chords} (group_id, expires_at) VALUES (:id, "
                f"{self._expiry_expression}) ON CONFLICT DO NOTHING",
                chord,
            )
            # Lock the row, so that concurrent parts are counted one after the other.
            size, added, arrived, failed, state = execute(
                f"SELECT size, added, arrived, failed, state FROM {self._chords} WHERE group_id = :id "
                f"{self._database.dialect.lock}",
                chord,
            ).fetchone()
            if state == "fired":
                return ChordAction.WAIT
            new_arrivals, new_failures = self._store_header_task_outcome(execute, part)
            arrived, failed = arrived + new_arrivals, failed + new_failures
            execute(
                f"UPDATE {self._chords} SET arrived = :arrived, failed = :failed, "
                f"expires_at = {self._expiry_expression} "
                "WHERE group_id = :id",
                {**chord, "arrived": arrived, "failed": failed},
            )
            action = decide_chord_action(
                None if size is None else size + added, arrived, failed, state, is_new=bool(new_arrivals)
            )
            if action is ChordAction.WAIT and self._store_header_task_result(part):
                return ChordAction.STORED
        return action

    def _begin_header_task_transaction(self, part: HeaderTaskOutcome) -> AbstractContextManager[Execute]:
        return self._database.transaction()

    def _store_header_task_result(self, part: HeaderTaskOutcome) -> bool:
        """Write `part.result` in the part's transaction if the database supports that, and return whether it did."""
        return False

    def _store_header_task_outcome(self, execute: Execute, part: HeaderTaskOutcome) -> tuple[int, int]:
        """Store one header task's outcome, and return how the chord's finished and failed counts change."""
        failed, payload = part.failed, _to_bytes(part.payload)
        current = execute(
            self._write_decision_query, write_decision_parameters(part.task_id, part.run)
        ).fetchone()
        if current is not None:
            if current[0] == "SUCCESS":
                failed, payload = False, current[1]
            elif current[2]:
                return 0, 0
        values = {
            "id": escape_id_for_database(part.group_id),
            "task": escape_id_for_database(part.task_id),
            "position": part.position,
            "failed": failed,
            "payload": payload,
        }
        this_part = "group_id = :id AND task_id = :task AND position = :position"
        known = execute(f"SELECT failed FROM {self._parts} WHERE {this_part}", values).fetchone()
        if known is None:
            execute(
                f"INSERT INTO {self._parts} (group_id, task_id, position, failed, payload) "
                "VALUES (:id, :task, :position, :failed, :payload)",
                values,
            )
            return 1, int(failed)
        if not known[0]:
            return 0, 0
        execute(f"UPDATE {self._parts} SET failed = :failed, payload = :payload WHERE {this_part}", values)
        return 0, int(failed) - 1

    def read_finished_header_tasks(self, group_id: str) -> list[FinishedHeaderTask]:
        sql = self._database.dialect
        with self._database.autocommit_executor() as execute:
            found = execute(
                f"SELECT p.task_id, p.failed, p.payload FROM {self._parts} AS p JOIN {self._chords} AS c "
                f"ON c.group_id = p.group_id WHERE p.group_id = :id AND c.state <> 'fired' "
                f"ORDER BY p.position, p.{sql.arrival}",
                {"id": escape_id_for_database(group_id)},
            ).fetchall()
        return [
            FinishedHeaderTask(task_id, bool(failed), self._decode(payload)["result"])
            for task_id, failed, payload in found
        ]

    def read_nested_header_structure(self, group_id: str) -> Payload | None:
        with self._database.autocommit_executor() as execute:
            row = execute(
                f"SELECT header FROM {self._chords} WHERE group_id = :id",
                {"id": escape_id_for_database(group_id)},
            ).fetchone()
        return row and row[0]

    def list_open_chords(self, at_most: int | None = None) -> dict[str, ChordProgress]:
        found: dict[str, ChordProgress] = {}
        values = {"after": _MANIFEST_PREFIX, "end": _MANIFESTS_END}
        of_chord = f"FROM {self._chords} WHERE group_id = substr(n.group_id, {len(_MANIFEST_PREFIX) + 1})"
        while at_most is None or len(found) < at_most:
            # Unlike a join, the subqueries cannot be planned as a scan of all chords.
            with self._database.autocommit_executor() as execute:
                page = execute(
                    f"SELECT group_id, (SELECT size + added {of_chord}), (SELECT arrived {of_chord}), "
                    f"(SELECT state {of_chord}) FROM {self._groups} AS n "
                    f"WHERE group_id > :after AND group_id < :end ORDER BY group_id LIMIT {_IDS_PER_READ}",
                    values,
                ).fetchall()
            for name, size, arrived, state in page:
                if not name.startswith(_MANIFEST_PREFIX):
                    continue
                if state != "open":  # A process of an earlier release has finished the chord.
                    self._delete_manifest(name)
                elif size is not None:
                    found[name.removeprefix(_MANIFEST_PREFIX)] = ChordProgress(size, arrived)
            if len(page) < _IDS_PER_READ:
                break
            values["after"] = page[-1][0]
        return dict(islice(found.items(), at_most))

    def list_unsized_chords(self, min_idle_s: float, max_idle_s: float, at_most: int) -> list[str]:
        if self._keep_s is None:  # Only a chord's expiry tells its age.
            return []
        earliest = self._expiry_expression.replace(":keep_s", ":least_s")
        values = {
            "least_s": self._keep_s - max_idle_s,
            "keep_s": self._keep_s - min_idle_s,
            "at_most": at_most,
        }
        with self._database.autocommit_executor() as execute:
            rows = execute(
                f"SELECT group_id FROM {self._chords} WHERE size IS NULL AND arrived > 0 AND state = 'open' "
                f"AND expires_at BETWEEN (SELECT {earliest}) AND (SELECT {self._expiry_expression}) LIMIT :at_most",
                values,
            ).fetchall()
        return [group_id for (group_id,) in rows]

    def read_progress(self, group_id: str) -> ChordProgress | None:
        with self._database.autocommit_executor() as execute:
            row = execute(
                f"SELECT size + added, arrived FROM {self._chords} "
                "WHERE group_id = :id AND state = 'open' AND size IS NOT NULL",
                {"id": escape_id_for_database(group_id)},
            ).fetchone()
        return ChordProgress(*row) if row else None

    def has_fired(self, group_id: str) -> bool:
        with self._database.autocommit_executor() as execute:
            row = execute(
                f"SELECT 1 FROM {self._chords} WHERE group_id = :id AND state = 'fired'",
                {"id": escape_id_for_database(group_id)},
            ).fetchone()
        return row is not None

    def read_stored_body_and_header_ids(self, group_id: str) -> bytes | None:
        with self._database.autocommit_executor() as execute:
            row = execute(
                f"SELECT payload FROM {self._groups} WHERE group_id = :id", {"id": _manifest_row_id(group_id)}
            ).fetchone()
        return row and row[0]

    def _delete_manifest(self, name: str) -> None:
        with self._database.autocommit_executor() as execute:
            execute(f"DELETE FROM {self._groups} WHERE group_id = :id", {"id": name})

    def mark_fired(self, group_id: str) -> None:
        with self._database.transaction() as execute:
            execute(f"DELETE FROM {self._groups} WHERE group_id = :id", {"id": _manifest_row_id(group_id)})
            execute(
                f"UPDATE {self._chords} SET state = 'fired', header = NULL, expires_at = {self._expiry_expression} "
                "WHERE group_id = :id",
                {"id": escape_id_for_database(group_id), "keep_s": self._keep_fired_s},
            )
        # Delete in batches, so that a large chord does not block other writers.
        while delete_batch_of_rows(
            self._database, "chord_parts", "group_id = :id", id=escape_id_for_database(group_id)
        ):
            pass

    def mark_failed(self, group_id: str) -> None:
        with self._database.transaction() as execute:
            execute(
                f"UPDATE {self._chords} SET state = 'failed' WHERE group_id = :id AND state = 'open'",
                {"id": escape_id_for_database(group_id)},
            )
            execute(f"DELETE FROM {self._groups} WHERE group_id = :id", {"id": _manifest_row_id(group_id)})

    def expire_if_failed(self, group_id: str, after_s: float) -> None:
        with self._database.autocommit_executor() as execute:
            execute(
                f"UPDATE {self._chords} SET expires_at = {self._expiry_expression} "
                "WHERE group_id = :id AND state = 'failed'",
                {"id": escape_id_for_database(group_id), "keep_s": after_s},
            )

    def delete_expired(self) -> bool:
        """Delete one batch of expired chords with their header task outcomes, and return whether there may be more."""
        is_expired = expired_condition(self._database.dialect)
        with self._database.autocommit_executor() as execute:
            # Mark them as fired first, so that a late part cannot find a partly deleted chord.
            some = self._database.dialect.row_limit_condition("chords", f"{is_expired} AND state <> 'fired'")
            execute(
                f"UPDATE {self._chords} SET state = 'fired' WHERE {some}", {"rows": self._database.step.rows}
            )
        expired = f"SELECT group_id FROM {self._chords} WHERE {is_expired} AND state = 'fired'"
        has_none = f"NOT EXISTS (SELECT 1 FROM {self._parts} AS p WHERE p.group_id = {self._chords}.group_id)"
        return any(
            [
                delete_batch_of_rows(self._database, "chord_parts", f"group_id IN ({expired})"),
                delete_batch_of_rows(
                    self._database, "chords", f"{is_expired} AND state = 'fired' AND {has_none}"
                ),
            ]
        )


def _manifest_row_id(group_id: str) -> str:
    return f"{_MANIFEST_PREFIX}{escape_id_for_database(group_id)}"


def _to_bytes(payload: Payload) -> bytes:
    return payload if isinstance(payload, bytes) else payload.encode()
