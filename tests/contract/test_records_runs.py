"""Merging, finding and pruning run history on SQLite and PostgreSQL."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from msgspec.structs import replace

from celeriac.records import (
    DeadLetterStore,
    Description,
    Letter,
    Run,
    RunError,
    RunEvent,
    RunFilter,
    RunStore,
)
from celeriac.system.clock import Clock

pytestmark = pytest.mark.sampled(one_in=3)

EVERY = RunFilter()
LETTER = Letter(
    id="letter",
    reason="timeout",
    queue="low",
    died_at=30.0,
    body=b"",
    digest="d",
    task="shop.price",
    task_id="a",
    exception="TimeLimitExceeded",
    message="60",
    worker="w1",
    attempts=2,
)


@pytest.fixture
def runs(records_url):
    runs = RunStore(records_url, clock=Clock(wall=lambda: 1000.0))
    yield runs
    runs.close()


@pytest.fixture
def letters(records_url):
    records = DeadLetterStore(records_url)
    yield records
    records.close()


def run(task_id="a", *sightings, **described):
    """A run seen in these (time, state)s."""
    history = tuple(RunEvent(at, state, "w1") for at, state in sightings or [(1.0, "received")])
    return Run(
        task_id=task_id,
        history=history,
        description=Description(True, history[0].at, **{"task": "shop.price", "queue": "low", **described}),
    )


def ids(found):
    return [each.run.task_id for each in found]


def test_run_round_trips(runs):
    whole = replace(
        run("a", (1.0, "received"), (2.0, "running"), (4.5, "failed"), eta=1.5, args="(1,)", root_id="r"),
        mishap=RunError(4.5, "ValueError('é')", "Traceback…"),
    )
    assert runs.store_runs([whole]) == 1
    seen = runs.get("a")
    assert seen.run == whole
    assert (seen.outcome.state, seen.outcome.run_s, seen.outcome.attempts) == ("failed", 2.5, 1)
    assert runs.get("b") is None


def test_late_duplicate_and_reordered_events_merge_into_one_run(runs):
    parts = [run("a", part) for part in [(3.0, "succeeded"), (1.0, "received"), (2.0, "running")]]
    runs.store_runs(parts[:1])
    runs.store_runs([parts[1], parts[1], parts[2]])
    runs.store_runs(parts)
    seen = runs.get("a")
    assert [sighting.state for sighting in seen.run.history] == ["received", "running", "succeeded"]
    assert runs.count(EVERY) == 1


def test_concurrent_recorders_lose_no_events(runs, records_url):
    def keep(number):
        own = RunStore(records_url)
        for task in range(10):
            own.store_runs([run(f"t{task}", (float(number), "running"))])
        own.close()

    runs.count(EVERY)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(keep, range(1, 5)))
    assert runs.count(EVERY) == 10
    assert all(seen.outcome.attempts == 4 for seen in runs.find(EVERY))


def test_dead_letter_ends_the_recorded_run(runs, letters):
    runs.store_runs([run("a", (1.0, "received"), (2.0, "running"))])
    letters.insert_letters([LETTER])
    seen = runs.get("a")
    assert (seen.outcome.state, seen.outcome.ended_at, seen.outcome.attempts) == ("dead", 30.0, 2)
    assert seen.run.mishap.error == "TimeLimitExceeded: 60"


def test_error_of_the_failure_event_wins_over_the_dead_letter(runs, letters):
    letters.insert_letters([LETTER])
    failed = run("a", (2.0, "running"), (29.9, "failed"))
    runs.store_runs([replace(failed, mishap=RunError(29.9, "TimeLimitExceeded(60)", None))])
    assert runs.get("a").run.mishap.error == "TimeLimitExceeded(60)"


def test_run_recorded_after_its_dead_letter_is_linked_to_it(runs, letters):
    letters.insert_letters([LETTER])
    assert runs.count(EVERY) == 0, "a letter alone makes no run"
    runs.store_runs([run("a", (1.0, "received"), (2.0, "running"))])
    assert runs.get("a").outcome.state == "dead"


def test_pages_follow_each_other_without_gap_or_repeat_even_at_equal_times(runs):
    runs.store_runs([run(f"{n:02}", (float(n // 3), "received")) for n in range(20)])
    found, page = [], runs.find(EVERY, limit=7)
    while page:
        found += ids(page)
        page = runs.find(EVERY, limit=7, after=page[-1])
    assert found == sorted(found, reverse=True)
    assert len(found) == 20
    assert [each for skip in (0, 7, 14, 21) for each in ids(runs.find(EVERY, limit=7, skip=skip))] == found
    assert (runs.count(EVERY), runs.count(EVERY, at_most=20), runs.count(EVERY, at_most=19)) == (20, 20, 19)


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        (RunFilter(task="shop.*"), {"a", "b"}),
        (RunFilter(task="SHOP.*"), set()),
        (RunFilter(task="other_"), {"d"}),
        (RunFilter(states=("failed", "dead")), {"b"}),
        (RunFilter(states=()), set()),
        (RunFilter(queue="high"), {"c"}),
        (RunFilter(worker="w?"), {"a", "b", "c", "d"}),
        (RunFilter(worker="x*"), set()),
        (RunFilter(seen_after=5.0), {"b", "c"}),
        (RunFilter(seen_before=5.0), {"a", "d"}),
        (RunFilter(ran_s=2.0), {"b"}),
        (RunFilter(ran_s=4.0), set()),
        (RunFilter(text="KEYERROR"), {"b"}),
        (RunFilter(text="SHOP keyerror"), {"b"}),
        (RunFilter(text="keyerror 100%"), set()),
        (RunFilter(text="100%"), {"c"}),
        (RunFilter(text="%"), {"c"}),
        (RunFilter(root_id="r"), {"d"}),
        (RunFilter(group_id="g"), {"d"}),
        (RunFilter(task="shop.*", states=("received",)), {"a"}),
    ],
)
def test_filter_combines_all_its_conditions(runs, wanted, expected):
    runs.store_runs(
        [
            run("a"),
            replace(
                run("b", (1.0, "running"), (4.0, "failed"), (6.0, "returned")),
                mishap=RunError(4.0, "KeyError('x')"),
            ),
            run("c", (5.0, "received"), task=None, queue="high", args="('100%',)"),
            run("d", task="other_", root_id="r", group_id="g"),
        ]
    )
    assert set(ids(runs.find(wanted))) == expected
    assert runs.count(wanted) == len(expected)
    searched = runs.search(wanted)
    assert (set(ids(searched.runs)), searched.count) == (expected, len(expected))


def test_search_returns_the_total_on_every_page(runs):
    runs.store_runs([run(f"{n:02}", (float(n // 3), "received"), args="(7,)") for n in range(20)])
    wanted, found = RunFilter(text="7,"), []
    page = runs.search(wanted, limit=7)
    while page.runs:
        assert page.count == 20
        found += ids(page.runs)
        page = runs.search(wanted, limit=7, after=page.runs[-1])
    assert found == ids(runs.find(EVERY))


def test_id_prefix_search_treats_no_character_as_a_wildcard(runs):
    runs.store_runs([run(name) for name in ("ab1", "ab2", "b")])
    assert runs.ids_with_prefix("ab") == ["ab1", "ab2"]
    assert runs.ids_with_prefix("_") == []


@pytest.mark.full
@pytest.mark.slow
def test_pruning_shrinks_the_sqlite_file(tmp_path):
    runs = RunStore(f"sqlite:///{tmp_path}/records.db")
    for first in range(0, 10_000, 2_000):
        runs.store_runs([run(f"{n} {'x' * 600}", (n / 1e6, "received")) for n in range(first, first + 2_000)])
    full = (tmp_path / "records.db").stat().st_size
    while runs.prune(timedelta(0)):
        pass
    runs.close()
    assert (tmp_path / "records.db").stat().st_size < full / 2


def test_pruning_deletes_only_expired_runs_in_batches(runs):
    runs.store_runs([run(f"old-{n}", (n / 1e5, "received")) for n in range(1005)])
    runs.store_runs([run("fresh", (0.001, "received"), (900.0, "running"))])
    assert runs.prune(timedelta(seconds=1000)) == 0, "nothing is that old"
    keep = timedelta(seconds=500)
    steps = list(iter(lambda: runs.prune(keep), 0))
    assert len(steps) > 1
    assert sum(steps) == 1005
    assert ids(runs.find(EVERY)) == ["fresh"]


def test_text_is_found_in_any_case_of_any_script(runs):
    described = Description(True, 1.0, "shop.mail", args="('Zoë (Köln)', 'οδός')")
    runs.store_runs([Run(task_id="a", history=(RunEvent(1.0, "succeeded"),), description=described)])
    found = [len(runs.find(RunFilter(text=text))) for text in ("zOË", "(KÖLN) ΟΔΌΣ", "z.ë")]
    assert found == [1, 1, 0]
