"""What a worker concludes from a task's run ids."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from celeriac.worker.run_ids import RunKind, Runs, Verdict

KINDS = {"s": RunKind.SHARED, "a": RunKind.ALONE, "c": RunKind.CRASHED, "x": RunKind.STOPPED}


def runs_of(history):
    return Runs.after(f"{KINDS[kind]}{number:015x}" for number, kind in enumerate(history, 1))


@pytest.mark.parametrize(
    ("history", "verdict"),
    [
        ("", Verdict.FREELY),
        ("xxxxx", Verdict.FREELY),
        ("s", Verdict.WITHOUT_SUSPECTS),
        ("ss", Verdict.ALONE),
        ("ssa", Verdict.ALONE),
        ("ssaa", Verdict.POISON),
        ("sssss", Verdict.ALONE),
        ("cc", Verdict.FREELY),
        ("cs", Verdict.ALONE),
        ("ccc", Verdict.POISON),
    ],
)
def test_verdict_with_three_attempts(history, verdict):
    assert runs_of(history).verdict(3) is verdict


@given(st.text("sx", max_size=12), st.integers(1, 6))
def test_task_that_only_ever_died_beside_others_is_never_poison(history, after):
    assert runs_of(history).verdict(after) is not Verdict.POISON


@pytest.mark.parametrize("after", [1, 2, 3, 10])
def test_task_that_kills_every_worker_is_caught(after):
    history = ""
    while (verdict := runs_of(history).verdict(after)) is not Verdict.POISON:
        history += "a" if verdict is Verdict.ALONE else "s"
    assert len(history) == (2 if after == 1 else after + 1)


def test_crash_whose_start_has_not_been_removed_yet_counts_once():
    runs = Runs.after([RunKind.SHARED + "5" * 15, RunKind.CRASHED + "5" * 15])
    assert (runs.crashes, runs.verdict(3)) == (1, Verdict.FREELY)


def test_stopping_a_run_does_not_lower_the_delivery_number():
    assert runs_of("xs").delivery_number == runs_of("ss").delivery_number == 3


def test_only_a_new_start_of_another_delivery_is_a_later_start():
    runs = runs_of("s")
    assert not runs.has_later_start({*runs.earlier, runs.own, runs.as_kind(RunKind.STOPPED).own})
    assert runs.has_later_start({RunKind.SHARED + "7" * 15})


def test_second_reading_drops_the_runs_that_were_alive_and_ignores_later_ones():
    runs, later = runs_of("ssaa"), RunKind.SHARED + "7" * 15
    assert (runs.verdict(3), runs.has_unseen_end) == (Verdict.POISON, True)
    updated = runs.updated({*runs_of("xxxx").earlier, later})
    assert (updated.verdict(3), updated.has_unseen_end) == (Verdict.FREELY, False)
    assert updated.has_later_start({later})
