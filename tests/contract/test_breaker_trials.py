"""The trials of an open breaker cost no retries, until the outage has lasted too long."""

from contextlib import closing, nullcontext
from datetime import timedelta

import pytest

import celeriac
from applications.shop import Shop
from celeriac import Breaker, Policy, Retry
from celeriac.flow.throttling.breaker_index import breaker_id
from celeriac.tasks.policy import apply_policies_to_all_tasks
from support.waiting import eventually

SETTINGS = {"failures": 1, "cool_down": timedelta(hours=1)}
BREAKER = Breaker(name="api", on=("OSError",), **SETTINGS)
RETRY = Retry(limit=1, backoff=timedelta(minutes=5), jitter=False)
RETRYING = {
    "policy": {"policy": Policy(breaker=BREAKER, retry=RETRY)},
    "autoretry_for": {"policy": Policy(breaker=BREAKER), "autoretry_for": (OSError,), "max_retries": 1},
    "self.retry": {"policy": Policy(breaker=BREAKER), "max_retries": 1},
    "with": {"policy": Policy(retry=RETRY)},
}


@pytest.fixture
def shop(tmp_path):
    with closing(Shop(tmp_path, "sqlite:///store.db")) as shop:
        shop.app.set_current()
        yield shop


def define_call(shop, errors, way="policy", **options):
    """Return a task that raises the entry of `errors` for its name."""

    @shop.task(bind=True, **RETRYING[way] | options)
    def call(self, name):
        with celeriac.breaker("api", on=OSError, **SETTINGS) if way == "with" else nullcontext():
            if error := errors.get(shop.note(name)):
                raise self.retry(exc=error) if way == "self.retry" else error
        return self.request.retries

    apply_policies_to_all_tasks(shop.app)
    return call


def run_trial(shop) -> None:
    """Let the retries become due, and then the breaker cool down."""
    shop.wake()
    shop.drain()
    store = shop.flow.store
    timer = f"breaker:api:{shop.flow.breaker(BREAKER).read_state().timer}"
    store.compare_and_swap(timer, store.load_document(timer).version, b"", timedelta(milliseconds=1))
    eventually(lambda: store.load_document(timer) is None)
    shop.flow.sweeper._breakers.sweep(breaker_id("api", None))
    shop.wake()
    shop.drain()


@pytest.mark.parametrize("way", RETRYING)
def test_failed_trials_cost_no_retry(shop, way):
    errors = {"first": OSError()}
    result = define_call(shop, errors, way).delay("first")
    shop.drain()
    for _ in range(3):
        run_trial(shop)
    errors.clear()
    run_trial(shop)
    assert (len(shop.ran), result.result) == (5, 1)


def test_another_error_of_a_trial_costs_a_retry(shop):
    errors = {"first": OSError()}
    result = define_call(shop, errors).delay("first")
    shop.drain()
    errors["first"] = ValueError()
    run_trial(shop)
    assert result.failed()


def test_a_call_that_always_fails_ends_once_the_outage_is_too_long(shop):
    breaker = Breaker(name="api", on=("OSError",), max_outage=timedelta(microseconds=1), **SETTINGS)
    result = define_call(shop, {"first": OSError()}, policy=Policy(breaker=breaker, retry=RETRY)).delay(
        "first"
    )
    shop.drain()
    run_trial(shop)
    assert (shop.ran, result.failed()) == (["first"] * 2, True)


def test_the_waiting_calls_take_turns_as_the_trial(shop):
    errors = {"broken": OSError(), "sound": OSError()}
    call = define_call(shop, errors)
    call.delay("broken")
    sound = call.delay("sound")
    shop.drain()
    for _ in range(20):
        run_trial(shop)
    del errors["sound"]
    run_trial(shop)
    assert shop.ran[:22] == ["broken", "sound"] * 11
    assert sound.result == 0
