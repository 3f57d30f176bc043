"""The record of a success is the one that Celery builds."""

from datetime import datetime

import pytest
from celery import Celery
from celery.app.task import Context
from celery.backends.base import Backend as StockBackend

from celeriac.internals.backends import Backend


@pytest.mark.parametrize("settings", [{}, {"timezone": "Asia/Kathmandu"}, {"result_extended": True}])
@pytest.mark.parametrize("fields", [None, {}, {"group": "g", "parent_id": "p", "args": [1]}])
def test_record_matches_celerys(settings, fields):
    app = Celery(set_as_current=False)
    app.conf.update(settings)
    request = None if fields is None else Context(fields, _children=[app.AsyncResult("child")])
    ours = Backend(app).build_result_record(3, "SUCCESS", None, request)
    stock = StockBackend(app)._get_result_meta(3, "SUCCESS", None, request)

    assert list(ours) == list(stock)
    earlier, later = (datetime.fromisoformat(record.pop("date_done")) for record in (ours, stock))
    assert earlier <= later
    assert earlier.utcoffset() == later.utcoffset()
    assert ours == stock
