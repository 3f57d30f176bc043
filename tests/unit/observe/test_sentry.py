"""What happens when sentry-sdk cannot be set up."""

import logging

from celery import Celery

from celeriac.observe.sentry import enable_sentry
from celeriac.plan import read_plan


def test_app_is_created_with_a_warning_if_sentry_cannot_be_set_up(tmp_path, caplog):
    file = tmp_path / "celeriac.toml"
    file.write_text(
        '[queues.default]\n[pools.web]\nqueues = ["default"]\n[sentry]\ndsn = "http://no-key-in-it/7"\n'
    )
    with caplog.at_level(logging.ERROR):
        enable_sentry(Celery("shop"), read_plan(file))
    assert "APP-042" in caplog.text
    assert "not reported to Sentry" in caplog.text
