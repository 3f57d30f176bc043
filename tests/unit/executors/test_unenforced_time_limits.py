"""Time limits that are set in code are reported when the executor would ignore them."""

import pytest
from celery import Celery

from celeriac.executors.time_limits import find_time_limits_ignored_by_pools
from celeriac.plan import Plan, Pool, Queue


def warnings_for(executor, *, is_async=False, settings=None, **options):
    app = Celery("shop", set_as_current=False, task_default_queue="default", **settings or {})

    def plain():
        pass

    async def coroutine():
        pass

    app.task(name="shop.slow", shared=False, **options)(coroutine if is_async else plain)
    plan = Plan(
        queues={"default": Queue(), "heavy": Queue()},
        pools={
            "web": Pool(queues=("default",), executor=executor),
            "heavy": Pool(queues=("heavy",), executor="prefork"),
        },
    )
    # Tasks that other tests declared with `shared_task` belong to every app.
    for name in set(app.tasks) - {"shop.slow"}:
        del app.tasks[name]
    return [warning.message for warning in find_time_limits_ignored_by_pools(plan, app)]


@pytest.mark.parametrize(
    ("executor", "ignored"),
    [
        ("prefork", []),
        ("processes", []),
        ("gevent", ["soft_time_limit"]),
        *((name, ["time_limit", "soft_time_limit"]) for name in ("threads", "solo", "eventlet", "asyncio")),
    ],
)
def test_each_ignored_limit_is_reported(executor, ignored):
    messages = warnings_for(executor, time_limit=2, soft_time_limit=1)
    assert [message.partition(",")[0] for message in messages] == [
        f'pool "web" ignores the {limit} of shop.slow' for limit in ignored
    ]


def test_asyncio_enforces_the_limits_of_coroutines():
    assert warnings_for("asyncio", is_async=True, time_limit=2, soft_time_limit=1) == []


@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")
def test_task_routed_to_another_pool_is_not_reported():
    assert warnings_for("threads", time_limit=2, queue="heavy") == []
    assert (
        warnings_for("threads", time_limit=2, settings={"task_routes": {"shop.*": {"queue": "heavy"}}}) == []
    )


def test_app_wide_limit_is_reported():
    [message] = warnings_for("threads", settings={"task_time_limit": 60})
    assert "time_limit of shop.slow" in message
