"""The order of writes, held against a plain model of its three rules."""

import sqlite3
from types import SimpleNamespace
from typing import Any

import pytest
from celery.app.task import Context
from hypothesis import given, settings
from hypothesis import strategies as st

from celeriac.backends.buffer import PendingResultWrite
from celeriac.backends.order import NO_ATTEMPT, TaskAttempt, attempt_of_request
from celeriac.backends.sql_tables import (
    schema_statements,
    stored_result_and_superseded_query,
    write_decision_parameters,
)
from celeriac.backends.sqlite_file import SQLITE, write_result_unless_superseded
from celeriac.connections.sqlite import Connection

STATES = ["STARTED", "PROGRESS", "RETRY", "FAILURE", "REVOKED", "SUCCESS"]

counts = st.integers(0, 2)
runs = st.one_of(
    st.just(NO_ATTEMPT),
    st.builds(TaskAttempt, st.sampled_from(["a:0", "b:0", "a:1"]), counts, counts, counts),
)


def _put(connection: Connection, state: str, run: TaskAttempt, *, keep_s: float = 100.0) -> bool:
    return write_result_unless_superseded(connection, PendingResultWrite("t", state, b"", run, keep_s))


def _tables() -> Connection:
    connection = sqlite3.connect(":memory:", factory=Connection)
    connection.executescript(schema_statements(SQLITE))
    return connection


@settings(max_examples=150, deadline=None)
@given(st.lists(st.tuples(st.sampled_from(STATES), runs), min_size=1, max_size=8))
def test_the_statement_follows_the_three_rules(writes: list[tuple[str, TaskAttempt]]) -> None:
    connection = _tables()
    record: tuple[str, TaskAttempt] | None = None
    for state, run in writes:
        if record is None:
            stands = True
        elif record[0] == "SUCCESS":
            stands = False
        else:
            comparable = run.line is not None and run.line == record[1].line
            stands = not (comparable and run[1:] < record[1][1:])
        row = connection.execute(
            stored_result_and_superseded_query(SQLITE), write_decision_parameters("t", run)
        ).fetchone()
        would = row is None or (row[0] != "SUCCESS" and not row[2])
        assert would == stands
        assert _put(connection, state, run) == stands
        if stands:
            keeps_run = record is not None and run == NO_ATTEMPT
            record = (state, record[1] if keeps_run and record else run)
    connection.close()


def test_expired_success_does_not_block_a_write() -> None:
    connection = _tables()
    assert _put(connection, "SUCCESS", NO_ATTEMPT)
    assert not _put(connection, "FAILURE", NO_ATTEMPT)
    connection.execute("UPDATE results SET expires_at = 1")
    assert _put(connection, "FAILURE", NO_ATTEMPT)
    connection.close()


def test_a_run_is_read_from_the_request_of_its_own_task_only() -> None:
    request = Context(
        {
            "id": "t",
            "parent_id": "p",
            "retries": 2,
            "replaced_task_nesting": 1,
            "delivery_info": {"deliveries": 3},
            "celeriac-replay": 1,
        }
    )
    assert attempt_of_request("t", request) == TaskAttempt("p:1", 1, 2, 3)
    assert attempt_of_request("another", request) == NO_ATTEMPT
    assert attempt_of_request("t", None) == NO_ATTEMPT


def test_first_attempt_is_equal_for_any_request_type() -> None:
    assert (
        attempt_of_request("t", Context(id="t"))
        == attempt_of_request("t", SimpleNamespace(id="t"))
        == TaskAttempt(":0", 0, 0, 0)
    )


@pytest.mark.parametrize("hostile", [-1, "7", None, 1.5, [], {}, 10**40])
def test_a_hostile_count_in_a_header_cannot_break_a_write(hostile: Any) -> None:
    request = Context(
        {"id": "t", "retries": hostile, "celeriac-replay": hostile, "delivery_info": {"deliveries": hostile}}
    )
    connection = _tables()
    assert _put(connection, "STARTED", attempt_of_request("t", request))
    assert _put(connection, "SUCCESS", attempt_of_request("t", request))
    connection.close()


def test_retry_that_is_its_own_parent_keeps_its_lineage():
    first, later = Context(id="t", parent_id=None, retries=0), Context(id="t", parent_id="t", retries=1)
    assert attempt_of_request("t", first).line == attempt_of_request("t", later).line, (
        "else a late RETRY hides the FAILURE after it"
    )
