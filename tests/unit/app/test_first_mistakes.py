"""A beginner's mistakes raise Celery's own errors, with a note that says what to do."""

import traceback
from contextlib import closing
from pathlib import Path

import pytest
from celery.exceptions import TimeoutError as ResultTimeoutError
from kombu.exceptions import EncodeError

from celeriac import Plan, create_app
from celeriac.plan import Queue


def test_path_argument_gets_a_short_traceback_and_advice(tmp_path):
    app = create_app(Plan(folder=tmp_path, queues={"default": Queue()}))
    with closing(app), pytest.raises(EncodeError) as caught:
        app.send_task("shop.count", (Path("orders.csv"),))
    assert type(caught.value) is EncodeError
    assert str(caught.value) == "Object of type PosixPath is not JSON serializable"
    text = "".join(traceback.format_exception(caught.value))
    assert "An argument of shop.count cannot be serialized" in text
    assert "encoder.py" not in text


@pytest.mark.parametrize("store", ["sqlite", "redis"])
def test_result_without_a_worker_says_where_to_look(tmp_path, request, store):
    results = request.getfixturevalue("redis_server").url if store == "redis" else "sqlite:///results.db"
    with closing(create_app(Plan(folder=tmp_path, queues={"default": Queue()}, results=results))) as app:
        result = app.send_task("shop.count")
        with pytest.raises(ResultTimeoutError) as caught:
            result.get(timeout=0.05)
    assert str(caught.value) == "The operation timed out."
    [note] = caught.value.__notes__
    assert f"celeriac why {result.id}" in note
