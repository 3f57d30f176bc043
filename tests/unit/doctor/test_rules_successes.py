"""A task with `succeeds_every` is overdue once it, or one of its keys, has had no success for that long."""

from contextlib import closing, suppress
from datetime import timedelta
from types import SimpleNamespace

import pytest

import celeriac
from celeriac import Operator, Plan, Policy
from celeriac.cli.metrics import read_successes
from celeriac.doctor import run_rules, select_rules
from celeriac.errors import AppError
from celeriac.flow import get_flow_control
from celeriac.flow.context import FlowContext
from celeriac.flow.successes import SuccessLog
from celeriac.observe.metrics import names
from celeriac.observe.metrics.exposition import LiveMetricSources
from celeriac.plan import Security
from celeriac.runtime import System
from celeriac.security.encryption import new_key
from celeriac.testing import bench

DAILY = Policy(succeeds_every=timedelta(hours=26))
KEYED = Policy(succeeds_every=timedelta(hours=26), key="customer")


@pytest.fixture
def shop(tmp_path, request):
    fields = {"tasks": {"back_up": KEYED}, **getattr(request, "param", {})}
    app = celeriac.create_app(Plan(name="shop", folder=tmp_path, **fields))

    @app.task(name="back_up", bind=True, shared=False, lazy=False)
    def back_up(self, customer, ending="return"):
        if ending == "fail":
            raise OSError
        if ending == "retry":
            self.retry(countdown=10**6, throw=False)
        if ending == "sleep":
            with suppress(BaseException):
                celeriac.sleep("long", "30d")

    with bench(app, tmp_path, "manual") as harness:
        yield harness


def back_up(shop, *customers, then="0s"):
    for customer in customers:
        shop.app.tasks["back_up"].delay(customer)
    shop.run()
    shop.advance(then, workers=False)


def overdue_keys(shop):
    return [each.key for each in Operator(shop.app).overdue()]


def findings(shop, load_app=None):
    report = run_rules(
        System(shop.plan, load_app or (lambda: shop.app)), (), select_rules(["task-overdue"]), 60
    )
    assert report.unjudged == ()
    return report.findings


@pytest.mark.parametrize("shop", [{}, {"tasks": {"back*": DAILY}}], indirect=True)
def test_a_task_that_has_never_run_is_overdue_until_it_succeeds(shop):
    shop.advance("25h", workers=False)
    assert findings(shop) == ()
    shop.advance("2h", workers=False)
    (finding,) = findings(shop)
    assert finding.message == "back_up has never succeeded, and must succeed every 26h"
    back_up(shop, "acme")
    assert findings(shop) == ()


@pytest.mark.parametrize("ending", ["fail", "retry", "sleep"])
def test_only_a_run_that_ends_its_call_by_returning_is_a_success(shop, ending):
    shop.advance("27h")
    shop.app.tasks["back_up"].delay("acme", ending)
    shop.run()
    shop.app.tasks["back_up"]("acme")
    assert overdue_keys(shop) == [None]


def test_each_key_that_has_succeeded_is_watched_until_it_is_retired(shop):
    back_up(shop, "acme", then="1h")
    back_up(shop, "globex", "initech", then="20h")
    back_up(shop, "initech", then="7h")
    (finding,) = findings(shop)
    assert (overdue_keys(shop), finding.limit_key, finding.other_keys) == (["acme", "globex"], "acme", 1)

    operator = Operator(shop.app)
    assert not operator.retire_key("acme", task="other")
    assert [operator.retire_key(key) for key in ("acme", "acme", "globex", "initech")] == [
        True,
        False,
        True,
        True,
    ]
    assert overdue_keys(shop) == []
    back_up(shop, "acme", then="27h")
    assert overdue_keys(shop) == ["acme"]


@pytest.mark.parametrize("shop", [{"security": Security(keys=new_key(), encrypt=True)}], indirect=True)
def test_an_encrypted_key_is_stored_as_a_digest_and_retired_by_its_value(shop):
    back_up(shop, "acme", then="20h")
    back_up(shop, "globex", then="7h")
    (digest,) = overdue_keys(shop)
    assert "acme" not in digest
    assert (Operator(shop.app).retire_key("acme"), overdue_keys(shop)) == (True, [])


def test_an_erased_key_is_forgotten(shop):
    back_up(shop, "acme", then="20h")
    back_up(shop, "globex", then="7h")
    Operator(shop.app).erase(key="acme")
    assert overdue_keys(shop) == []


def test_a_task_is_overdue_although_its_app_cannot_be_imported(shop):
    def fail():
        raise AppError("APP-001", "broken", fix="repair it")

    back_up(shop, "acme", then="27h")
    assert len(findings(shop, fail)) == 1


def test_the_metrics_have_the_last_success_and_the_most_overdue_key(shop):
    back_up(shop, "acme", then="27h")
    back_up(shop, "globex")
    project = SimpleNamespace(plan=shop.plan, app=lambda **_: shop.app)
    readings = LiveMetricSources(shop.plan, successes=lambda: read_successes(project)).read_all_sources()
    assert readings[names.SUCCESS_OVERDUE] == {("back_up",): (3600,)}
    assert readings[names.LAST_SUCCESS] == {("back_up",): (get_flow_control(shop.app).context.clock.now(),)}


def test_successes_follow_a_task_to_a_new_name_and_a_new_store(shop, tmp_path):
    back_up(shop, "acme")
    plan = Plan(name="shop", folder=tmp_path, coordination="sqlite:///other.db")
    with closing(FlowContext(plan)) as target:
        SuccessLog(get_flow_control(shop.app).context).copy_to(SuccessLog(target))
        (watched,) = SuccessLog(target).read({"copy": Policy(former_names=("back_up",))})
    assert list(watched.successes.keys) == ["acme"]
