"""Celery's "received" line is logged at DEBUG, unless the application has decided otherwise."""

import logging

import pytest
from celery import signals

from celeriac.observe.logs import log_receipts_at_debug


@pytest.mark.parametrize(
    ("is_adopted", "root_level", "own_level", "expected"),
    [
        (False, "INFO", "NOTSET", []),
        (False, "DEBUG", "NOTSET", ["DEBUG"]),
        (False, "INFO", "INFO", ["INFO"]),
        (True, "INFO", "NOTSET", ["INFO"]),
    ],
)
def test_level_of_the_received_line(caplog, monkeypatch, is_adopted, root_level, own_level, expected):
    logger = logging.getLogger("celery.worker.strategy")
    monkeypatch.setattr(logger, "filters", [])
    monkeypatch.setattr(signals, "celeryd_after_setup", type(signals.celeryd_after_setup)(name="set up"))
    caplog.set_level(own_level, logger.name)
    caplog.set_level(root_level)
    log_receipts_at_debug(is_adopted=is_adopted)
    signals.celeryd_after_setup.send(sender="web@host")
    logger.info("Task shop.add[1] received")
    assert [record.levelname for record in caplog.records] == expected
