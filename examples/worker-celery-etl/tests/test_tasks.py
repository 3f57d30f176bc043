"""Tests of individual tasks. A called task is a plain function; a sent task runs inline, as on a worker."""

import asyncio
import os
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from demo.users_api import UsersServer
from src import warehouse
from src.tables import UnreadableTable
from src.tasks.cleanup_tasks import cleanup_old_data
from src.tasks.etl_tasks import (
    UnknownUser,
    aggregate_results,
    extract_data,
    fetch_user_data,
    load_data,
    transform_data,
)
from src.tasks.ml_tasks import predict_batch, prepare_features, train_model
from src.tasks.report_tasks import generate_daily_report
from src.utils.metrics import read_runs

ROWS = [
    {"category": "A", "value": 10.0, "count": 1},
    {"category": "A", "value": 20.0, "count": 1},
    {"category": "B", "value": 15.0, "count": 1},
]


def test_rows_are_summed_up_by_category() -> None:
    assert transform_data(ROWS) == [
        {"category": "A", "value": 30.0, "count": 2},
        {"category": "B", "value": 15.0, "count": 1},
    ]


def test_incomplete_rows_are_dropped_and_counted(caplog: pytest.LogCaptureFixture) -> None:
    assert transform_data([*ROWS, {"category": None, "value": 1.0, "count": 1}]) == transform_data(ROWS)
    assert f"dropped 1 of {len(ROWS) + 1} rows" in caplog.text


def test_rows_that_are_too_large_for_a_message_pass_through_a_chain(celeriac_sent: Any) -> None:
    rows = [{"category": f"C{number:05}", "value": 1.0, "count": number} for number in range(10_000)]
    assert (transform_data.s(rows) | transform_data.s()).delay().get(timeout=60) == rows
    celeriac_sent.times(2, transform_data)


def test_a_source_is_read_and_what_is_missing_is_null(sales: Path) -> None:
    rows = extract_data(str(sales))
    assert len(rows) == 140
    assert any(row["value"] is None for row in rows)


def test_a_source_without_its_columns_is_no_case_for_retries(
    broken: Path, celeriac_letters: Any, celeriac_retried: Any
) -> None:
    extract_data.delay(str(broken))
    celeriac_retried.none(extract_data)
    celeriac_letters.one(extract_data, exception=UnreadableTable)


def test_a_source_that_cannot_be_read_is_tried_again(celeriac_retried: Any) -> None:
    extract_data.delay("/no/such/file.csv")
    celeriac_retried.times(3, extract_data, exception=FileNotFoundError)


def test_rows_that_are_loaded_twice_are_there_once() -> None:
    for _ in range(2):
        assert load_data(ROWS[1:], "sales", "a batch") == {"rows_loaded": 2}
    assert [row["category"] for row in warehouse.totals("sales")] == ["A", "B"]
    assert sum(row["value"] for row in warehouse.totals("sales")) == 35.0


def test_an_interrupted_load_continues(celeriac_resumable: Any) -> None:
    rows = [{"category": f"C{number}", "value": number, "count": 1} for number in range(2500)]
    loaded = celeriac_resumable(
        load_data.s(rows, "sales", "a batch"),
        reset=lambda: load_data([], "sales", "a batch"),
        state=lambda: warehouse.totals("sales"),
    )
    assert loaded == {"rows_loaded": 2500}
    assert len(warehouse.totals("sales")) == 2500


def test_a_table_is_no_place_for_sql() -> None:
    with pytest.raises(ValueError, match="is not a valid table name"):
        load_data(ROWS, "sales; drop table sales")


async def fetched(user_id: int) -> dict[str, Any]:
    user: dict[str, Any] = await fetch_user_data(user_id)
    return user


def test_a_user_and_the_orders_are_fetched(users_api: UsersServer) -> None:
    user = asyncio.run(fetched(7))
    assert user["name"] == "Karen 7"
    assert user["orders"] >= 1
    assert user["spent"] > 0


def test_an_unknown_user_is_not_asked_for_again(
    users_api: UsersServer, celeriac_retried: Any, celeriac_letters: Any
) -> None:
    fetch_user_data.delay(4711)
    celeriac_retried.none(fetch_user_data)
    celeriac_letters.one(fetch_user_data, exception=UnknownUser)


def test_nobody_is_summed_up_to_nothing() -> None:
    assert aggregate_results([]) == {"total_users": 0, "summary": {"orders": 0, "spent": 0, "best": None}}


def test_a_model_is_trained_measured_and_used(tmp_path: Path, celeriac_resumable: Any) -> None:
    X_path, y_path, model_path = (str(tmp_path / name) for name in ("X.csv", "y.csv", "model.joblib"))
    prepare_features(X_path, y_path)
    trained = celeriac_resumable(train_model.s(X_path, y_path, model_path))
    assert trained["rows_tested"] == 540
    assert 0.9 < trained["accuracy"] < 1.0
    assert not list(tmp_path.glob("*.draft"))
    assert predict_batch(model_path, X_path, str(tmp_path / "predicted.csv"))["rows"] == 1797


def test_a_report_goes_first_and_is_of_no_use_tomorrow(celeriac_sent: Any) -> None:
    generate_daily_report.delay()
    sent = celeriac_sent.one(generate_daily_report, queue="default", priority=9)
    in_hours = (datetime.fromisoformat(sent.expires) - datetime.now(UTC)).total_seconds() / 3600
    assert 5.9 < in_hours <= 6


def test_the_report_of_a_day_has_what_was_loaded_that_day() -> None:
    load_data(ROWS[1:], "sales", "a batch")
    report = Path(generate_daily_report(str(datetime.now(UTC).date())))
    assert report.read_text().splitlines() == ["category,value,count", "A,20.0,1", "B,15.0,1"]
    assert Path(generate_daily_report("2020-01-01")).read_text().splitlines() == ["category,value,count"]


def test_only_what_is_old_is_cleaned_up(data_folder: Path) -> None:
    kept = data_folder / "landed" / "sales.csv"
    kept.parent.mkdir(parents=True)
    kept.touch()
    assert cleanup_old_data() == {"landed": 0, "reports": 0}
    os.utime(kept, (time.time() - 8 * 24 * 60 * 60,) * 2)
    assert cleanup_old_data() == {"landed": 1, "reports": 0}


def test_runs_are_read_from_the_metrics_page() -> None:
    page = """\
# TYPE celery_tasks_processed_total counter
celery_tasks_processed_total{task_name="a",status="success"} 3.0
celery_tasks_processed_total{task_name="a",status="failure"} 1.0
# TYPE celery_task_duration_seconds histogram
celery_task_duration_seconds_sum{task_name="a"} 1.5
"""
    assert read_runs(page) == {"a": ({"success": 3, "failure": 1}, 1.5)}
