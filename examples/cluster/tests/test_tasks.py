"""Tests of the tasks."""

import json

import pytest
from catalogue import data, housekeeping, orders, review, workflow
from catalogue.rows import reviews, rows
from celery.result import AsyncResult
from sqlalchemy import select

from servers import suppliers


@pytest.fixture
def supplied(where, monkeypatch):
    """Run the suppliers' server."""
    where.mkdir()
    with suppliers.running(where) as address:
        monkeypatch.setenv("SUPPLIERS_URL", address)
        yield where


def test_a_refresh_publishes_the_lowest_price_of_each_part(supplied, celeriac_sent):
    last = workflow.refresh.delay().get(timeout=10)
    assert AsyncResult(last).get(timeout=10) == len(suppliers.PARTS)
    published = json.loads((supplied / "catalogue.json").read_text())
    lists = [suppliers.price_list(each).splitlines()[1:] for each in workflow.SUPPLIERS]
    offers = [line.split(",") for lines in lists for line in lines]
    lowest = min(round(float(price) * 100) for part, price in offers if part == "gear-20")
    assert (published["lists"], published["parts"]["gear-20"]) == (3, lowest)
    assert orders.confirm.delay("one", "gear-20", 3).get(timeout=10) == 3 * lowest
    assert orders.confirm.delay("one", "gear-20", 3).get(timeout=10) == 3 * lowest  # simulates redelivery


def test_a_supplier_that_is_away_is_asked_three_times_more(supplied, celeriac_retried, celeriac_letters):
    (supplied / "away").touch()
    workflow.fetch.delay("bolts")
    celeriac_retried.times(3, workflow.fetch)
    celeriac_letters.one(workflow.fetch, reason="failed", attempts=4)


def test_a_dead_letter_is_noted_once(celeriac_sent):
    for _ in range(2):
        review.handle_dead_letter.delay("7f3a", "failed").get(timeout=10)
    with rows() as connection:
        [noted] = connection.execute(select(reviews)).mappings()
    assert (noted["task_id"], noted["reason"]) == ("7f3a", "failed")


def test_a_forecast_is_given_an_object(celeriac_sent):
    assert data.forecast.delay(data.Trend("gear-20", (100, 110, 120))).get(timeout=10) == 130


def test_old_lists_are_removed(where, celeriac_sent):
    (where / "lists").mkdir(parents=True)
    (where / "lists" / "old.csv").touch()
    assert housekeeping.remove_old_lists.delay().get(timeout=10) == 0
    assert housekeeping.remove_old_lists.delay(days=0).get(timeout=10) == 1
