"""The app's time limits are a worker's default. They are not sent, so that those of a pool take precedence."""

from datetime import timedelta
from types import SimpleNamespace

import celery
import pytest

import celeriac
from celeriac import Plan, Policy
from celeriac.tasks import policy
from support.messages import take_all

MINUTE = timedelta(minutes=1)


def export():
    pass


@pytest.mark.parametrize("base", [celery.Task, celeriac.Task])
@pytest.mark.parametrize("bound", ["before the adoption", "after the adoption", "through its base class"])
@pytest.mark.parametrize(
    ("options", "sent"),
    [
        ({}, [None, None]),
        ({"time_limit": 60}, [60, None]),
        ({"soft_time_limit": 30}, [None, 30]),
        ({"policy": Policy(time_limit=MINUTE)}, [60, None]),
    ],
)
def test_only_the_limits_of_the_task_itself_are_sent(tmp_path, base, bound, options, sent):
    with celery.Celery(set_as_current=False) as app:
        app.conf.update(task_time_limit=60, task_soft_time_limit=30)
        base = type("Base", (base,), {})

        def define():
            return app.task(name="export", base=base, shared=False, lazy=False, **options)(export)

        if bound == "through its base class":
            base.bind(app)
        task = define() if bound == "before the adoption" else None
        celeriac.adopt(app, Plan(folder=tmp_path, broker="sqlite:///broker.db"))
        task = task or define()
        if bound == "through its base class":
            app.finalize()

        task.delay()
        app.send_task("export")

        assert [message.headers["timelimit"] for message in take_all(app)] == [sent, sent]


def test_an_annotation_that_precedes_the_adoption_keeps_its_limit(tmp_path):
    with celery.Celery(set_as_current=False) as app:
        app.conf.update(task_time_limit=60, task_annotations={"export": {"time_limit": 60}})
        task = app.task(name="export", shared=False, lazy=False)(export)

        celeriac.adopt(app, Plan(folder=tmp_path, broker="sqlite:///broker.db"))

        assert task.time_limit == 60


def test_the_soft_limit_of_the_app_does_not_delay_a_shorter_hard_limit_of_the_pool(monkeypatch):
    monkeypatch.setattr(policy, "WORKER", SimpleNamespace())
    pool = SimpleNamespace(options={"timeout": 10, "soft_timeout": 30})

    policy.set_default_time_limit(SimpleNamespace(time_limit=10, soft_time_limit=30, pool=pool))

    assert pool.options == {"timeout": 10, "soft_timeout": 10}
