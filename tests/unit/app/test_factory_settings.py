"""The plan's [celery] table overrides Celeriac's defaults, and the app's own settings override both."""

import pytest
from celery import Celery

from celeriac import Plan, adopt, create_app
from celeriac.errors import AppError


def test_plan_settings_override_defaults_and_app_settings_override_the_plan(tmp_path):
    plan = Plan(folder=tmp_path, celery={"task_acks_late": False, "worker_prefetch_multiplier": 4})
    assert create_app(plan).conf.task_acks_late is False
    own = Celery("own")
    own.conf.worker_prefetch_multiplier = 2
    adopt(own, plan)
    assert (own.conf.worker_prefetch_multiplier, own.conf.task_acks_late) == (2, False)


def test_unknown_setting_error_suggests_the_closest_name(tmp_path):
    with pytest.raises(AppError) as caught:
        create_app(Plan(folder=tmp_path, celery={"task_ack_late": False}))
    assert caught.value.code == "APP-001"
    assert caught.value.at == "Plan.celery"
    assert 'write "task_acks_late"' in str(caught.value)


def test_settings_that_celery_reads_without_listing_them_are_accepted(tmp_path):
    backends = {"redis": "celery.backends.base:DisabledBackend"}
    plan = Plan(
        folder=tmp_path,
        results="redis://127.0.0.1:1/0",
        celery={"result_backend_thread_safe": True, "override_backends": backends},
    )
    backend = create_app(plan).backend
    assert (type(backend).__name__, backend.thread_safe) == ("DisabledBackend", True)
