"""Setting up sentry-sdk: what it is told to keep out, and what happens when it cannot be set up."""

import inspect
import logging

import pytest
import sentry_sdk
from celery import Celery
from sentry_sdk.consts import ClientConstructor

from celeriac.observe.sentry import enable_sentry, privacy_sdk_options
from celeriac.plan import read_plan


def test_the_installed_version_knows_every_private_option():
    known = inspect.signature(ClientConstructor.__init__).parameters
    assert set(privacy_sdk_options(sentry_sdk.VERSION)) <= set(known)


@pytest.mark.parametrize("version", ["2.30.0", "3.1.0"])
def test_local_variables_are_kept_out_by_each_major_version(version):
    options = privacy_sdk_options(version)
    assert (
        options.get(
            "include_local_variables", options.get("data_collection", {}).get("stack_frame_variables")
        )
        is False
    )


def test_app_is_created_with_a_warning_if_sentry_cannot_be_set_up(tmp_path, caplog):
    file = tmp_path / "celeriac.toml"
    file.write_text(
        '[queues.default]\n[pools.web]\nqueues = ["default"]\n[sentry]\ndsn = "http://no-key-in-it/7"\n'
    )
    with caplog.at_level(logging.ERROR):
        enable_sentry(Celery("shop"), read_plan(file))
    assert "APP-042" in caplog.text
    assert "not reported to Sentry" in caplog.text
