"""How a policy takes hold of a task."""

from datetime import timedelta

import celery
import pytest
from celery import Celery

import celeriac
from celeriac import Policy
from celeriac.errors import AppError
from celeriac.plan import TaskResults
from celeriac.tasks.policy import REQUEST, STRATEGY, apply_policies_to_all_tasks, combine_with_plan


def shop(**tasks: Policy) -> Celery:
    plan = celeriac.Plan(name="shop", broker="memory://", results="cache+memory://", tasks=tasks)
    return celeriac.adopt(Celery("shop", set_as_current=False), plan)


SECOND = timedelta(seconds=1)
every_base = pytest.mark.parametrize("base", [celeriac.Task, celery.Task])


def work(key="acme"):
    pass


def define(app: Celery, **options):
    app.task(shared=False, name="add", **options)(work)
    app.finalize()
    apply_policies_to_all_tasks(app)
    return app.tasks["add"]


@every_base
def test_the_narrowest_statement_wins_key_by_key(base):
    class Base(base):
        policy = Policy(priority=1, expires=SECOND, time_limit=SECOND, rate="1/s")

    glob = Policy(priority=2, expires=2 * SECOND, time_limit=2 * SECOND)
    app = shop(**{"*": glob, "add": Policy(priority=4)})
    add = define(app, base=Base, policy=Policy(priority=3, expires=3 * SECOND))

    assert add.policy == Policy(priority=4, expires=3 * SECOND, time_limit=2 * SECOND, rate="1/s")
    assert {name: (each.entry, each.base) for name, each in combine_with_plan(app, add).origins.items()} == {
        "priority": ("add", None),
        "expires": (None, None),
        "time_limit": ("*", None),
        "rate": (None, "Base"),
    }


@every_base
@pytest.mark.parametrize(
    "options",
    [
        {"max_retries": 0},
        {"retry_kwargs": {"max_retries": 0}},
        {"policy": Policy(retry=celeriac.Retry(limit=0))},
    ],
)
def test_a_glob_does_not_retry_a_task_that_forbids_it(base, options):
    add = define(shop(**{"*": Policy(retry=celeriac.Retry(limit=3, jitter=False))}), base=base, **options)
    assert (add.policy.retry, add.max_retries) == (celeriac.Retry(limit=0, jitter=False), 0)


@every_base
def test_max_retries_does_not_enable_automatic_retries(base):
    add = define(shop(**{"*": Policy(retry=False)}), base=base, max_retries=5)
    assert (add.policy.retry, add.max_retries) == (None, 5)


@every_base
@pytest.mark.parametrize(("entry", "expected"), [("*", (60, 0, False)), ("add", (1, None, True))])
def test_celerys_options_yield_only_to_an_exact_entry(base, entry, expected):
    policy = Policy(time_limit=SECOND, soft_time_limit=False, results=TaskResults(ignore=True))
    add = define(shop(**{entry: policy}), base=base, time_limit=60, soft_time_limit=0, ignore_result=False)
    assert (add.time_limit, add.soft_time_limit, add.ignore_result) == expected


@every_base
def test_the_apps_settings_are_not_the_tasks_own_options(base):
    app = shop(**{"*": Policy(priority=5)})
    app.conf.task_default_priority = 1
    assert define(app, base=base).priority == 5


def test_a_limit_in_the_code_is_counted_apart_from_the_one_that_it_replaces(make_shop):
    shop = make_shop(tasks={"*": Policy(key="key", concurrency=1)})
    wide = shop.task(work, name="wide", policy=Policy(concurrency=2))
    shop.a.delay(1, "acme")
    calls = [wide.delay() for _ in range(3)]
    assert shop.blocked() == [calls[2].id]


def test_policy_sets_the_task_attributes_that_celery_reads():
    app = shop(
        add=Policy(
            priority=7,
            expires=timedelta(minutes=1),
            time_limit=timedelta(seconds=9),
            soft_time_limit=timedelta(seconds=8),
            retry=celeriac.Retry(limit=None),
        )
    )

    @app.task(shared=False, name="add")
    def add():
        pass

    assert (add.priority, add.expires, add.time_limit, add.soft_time_limit, add.max_retries) == (
        7,
        60,
        9,
        8,
        None,
    )


def test_a_task_with_celerys_own_base_class_follows_the_policy_too():
    app, runs = (
        shop(
            add=Policy(retry=celeriac.Retry(limit=1, backoff=timedelta(0)), time_limit=timedelta(seconds=9))
        ),
        [],
    )

    @app.task(shared=False, name="add", base=celery.Task)
    def add():
        runs.append(1)
        raise ValueError

    app.finalize()
    assert (add.Request, add.Strategy, add.time_limit) == (REQUEST, STRATEGY, 9)
    add.apply()
    assert len(runs) == 2
    assert celery.Task.Request == "celery.worker.request:Request"
    assert celery.Task.time_limit is None


def test_applying_policies_again_changes_nothing():
    app = shop(add=Policy(retry=celeriac.Retry()))

    @app.task(shared=False, name="add", base=celery.Task)
    def add():
        pass

    app.finalize()
    before = (add.run, dict(vars(add)))
    apply_policies_to_all_tasks(app)
    assert (add.run, dict(vars(add))) == before


def test_custom_request_class_is_combined_with_celeriacs():
    from celery.worker.request import Request as CeleryRequest

    from celeriac.worker.request import Request, extend_custom_request_classes

    class Own(CeleryRequest):
        def on_success(self, failed__retval__runtime, **kwargs):
            return super().on_success(failed__retval__runtime, **kwargs)

    app = shop()

    @app.task(shared=False, name="add", base=celery.Task, Request=Own)
    def add():
        pass

    app.finalize()
    extend_custom_request_classes(app)
    assert issubclass(add.Request, Own)
    assert issubclass(add.Request, Request)


def test_invalid_rate_in_code_stops_the_worker_at_startup():
    app = shop()

    @app.task(name="shop.search", shared=False, policy=Policy(rate="5/d"))
    def search():
        return None

    app.finalize()
    with pytest.raises(AppError) as refused:
        apply_policies_to_all_tasks(app)
    assert refused.value.code == "APP-024"
    assert "shop.search" in refused.value.message
