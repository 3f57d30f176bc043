"""Joining what was seen of a task: order and repetition make no difference, and the state follows from the whole."""

from functools import reduce

import pytest
from hypothesis import given, settings
from hypothesis import strategies as some
from msgspec.structs import replace

from celeriac.records import RUN_STATES, SIGHTINGS_MAX, Description, Run, RunError, RunEvent, merge_runs
from celeriac.records.run import compute_run_outcome

TIMES = some.sampled_from([1.0, 2.0, 3.0, 4.0, 5.0])
SIGHTINGS = some.builds(
    RunEvent,
    at=TIMES,
    state=some.sampled_from(RUN_STATES),
    worker=some.sampled_from([None, "a", "b"]),
    attempt=some.sampled_from([None, 1, 2]),
    generation=some.sampled_from([0, 1]),
    sent_at=some.none() | TIMES,
    run_s=some.none() | TIMES,
)
DESCRIPTIONS = some.builds(
    Description,
    is_full=some.booleans(),
    at=TIMES,
    task=some.sampled_from([None, "t", "u"]),
    parent_id=some.sampled_from([None, "p", "q"]),
    eta=some.none() | TIMES,
)
RUNS = some.builds(
    Run,
    task_id=some.just("id"),
    history=some.builds(lambda it: (it,), SIGHTINGS),
    description=DESCRIPTIONS,
    mishap=some.none() | some.builds(RunError, at=TIMES, error=some.sampled_from([None, "e", "f"])),
)


def seen(*states: str, **more: object) -> Run:
    """A run that went through these states, one a second."""
    history = tuple(RunEvent(float(at), state, **more) for at, state in enumerate(states, 1))
    return reduce(merge_runs, [Run(task_id="id", history=(each,)) for each in history])


def state_of(*states: str) -> str:
    return compute_run_outcome(seen(*states)).state


@settings(deadline=None, max_examples=60)
@given(some.lists(RUNS, min_size=1, max_size=8), some.randoms(use_true_random=False))
def test_merge_is_commutative_and_idempotent(parts, random):
    expected = reduce(merge_runs, parts)
    shuffled = [*parts, *random.choices(parts, k=3)]
    random.shuffle(shuffled)
    middle = len(shuffled) // 2
    left, right = reduce(merge_runs, shuffled[:middle] or parts[:1]), reduce(merge_runs, shuffled[middle:])
    assert merge_runs(merge_runs(left, right), expected) == merge_runs(expected, merge_runs(right, left))
    assert reduce(merge_runs, shuffled) == expected if len(parts) > 1 else True


@settings(deadline=None, max_examples=60)
@given(some.lists(RUNS, min_size=1, max_size=8))
def test_outcome_can_be_derived_from_any_events(parts):
    outcome = compute_run_outcome(reduce(merge_runs, parts))
    assert outcome.began_at <= outcome.seen_at
    assert outcome.wait_s is None or outcome.wait_s >= 0
    assert outcome.run_s is None or outcome.run_s >= 0


@pytest.mark.parametrize(
    ("states", "state"),
    [
        (["received"], "received"),
        (["received", "running"], "running"),
        (["received", "running", "retrying"], "retrying"),
        (["received", "running", "retrying", "received"], "received"),
        (["received", "running", "succeeded"], "succeeded"),
        (["succeeded", "failed"], "succeeded"),
        (["received", "running", "succeeded", "received", "running"], "succeeded"),
        (["failed", "dead"], "dead"),
        (["dead", "failed"], "dead"),
        (["revoked", "failed"], "failed"),
        (["running", "returned", "received"], "received"),
        (["failed", "received", "running"], "failed"),
    ],
)
def test_the_state_follows_celerys_precedence(states, state):
    assert state_of(*states) == state


def test_a_recorder_that_starts_late_still_gets_the_end_right():
    whole = seen("received", "running", "succeeded")
    late = Run(task_id="id", history=whole.history[-1:])
    assert compute_run_outcome(late).state == "succeeded"
    assert compute_run_outcome(late).ended_at == 3.0
    assert compute_run_outcome(late).started_at is None


def test_replay_starts_a_new_generation():
    dead = seen("received", "running", "dead", attempt=1)
    again = Run(
        task_id="id", history=(RunEvent(9.0, "received", "b", 1, 1), RunEvent(9.5, "running", "b", 1, 1))
    )
    outcome = compute_run_outcome(merge_runs(dead, again))
    assert (outcome.state, outcome.generation, outcome.attempts, outcome.worker) == ("running", 1, 1, "b")
    assert outcome.ended_at is None


def test_reused_id_starts_a_new_generation_and_a_redelivery_does_not():
    done = seen("received", "running", "succeeded", sent_at=0.5)
    redelivered = Run(task_id="id", history=(RunEvent(8.0, "received", "b", 1, 0, 0.5),))
    assert compute_run_outcome(merge_runs(done, redelivered)).state == "succeeded"
    sent_anew = Run(task_id="id", history=(RunEvent(8.0, "received", "b", 1, 0, 7.5),))
    assert compute_run_outcome(merge_runs(done, sent_anew)).state == "received"


def test_late_sent_event_does_not_change_a_running_or_finished_task():
    sent = RunEvent(3.0, "sent", attempt=1, sent_at=3.0)
    running = seen("received", "running", attempt=1)
    assert compute_run_outcome(merge_runs(running, Run(task_id="id", history=(sent,)))).state == "running"
    quick = replace(running, history=(*running.history, RunEvent(2.5, "succeeded", "a", 1)))
    assert compute_run_outcome(merge_runs(quick, Run(task_id="id", history=(sent,)))).state == "succeeded"


def test_sent_event_is_matched_by_send_time_despite_clock_skew():
    ahead = 100.0
    history = (
        RunEvent(1.0, "received", "a", 1, sent_at=ahead),
        RunEvent(2.0, "running", "a", 1),
        RunEvent(3.0, "succeeded", "a", 1),
        RunEvent(ahead, "sent", None, 1, sent_at=ahead),
    )
    assert compute_run_outcome(Run(task_id="id", history=history)).state == "succeeded"
    again = RunEvent(ahead + 50, "sent", None, 1, sent_at=ahead + 50)
    assert compute_run_outcome(Run(task_id="id", history=(*history, again))).state == "sent"


def test_a_later_attempt_is_later_though_its_hosts_clock_is_behind():
    first = Run(task_id="id", history=(RunEvent(10.0, "retrying", "a", 1),))
    second = Run(task_id="id", history=(RunEvent(9.0, "running", "b", 2),))
    assert compute_run_outcome(merge_runs(first, second)).state == "running"


def test_attempts_count_the_starts_and_the_reported_retries():
    assert compute_run_outcome(seen("received", "running", "received", "running")).attempts == 2
    assert compute_run_outcome(Run(task_id="id", history=(RunEvent(1.0, "failed", None, 4),))).attempts == 4
    assert compute_run_outcome(seen("received")).attempts == 0


def test_the_wait_counts_from_the_eta_if_that_is_later():
    run = seen("received", "running", sent_at=0.5)
    assert compute_run_outcome(run).wait_s == 1.5
    assert compute_run_outcome(replace(run, description=Description(eta=1.8))).wait_s == pytest.approx(0.2)
    assert compute_run_outcome(replace(run, description=Description(eta=99.0))).wait_s == 0.0


def test_run_time_is_the_reported_one_or_else_start_to_end():
    assert compute_run_outcome(seen("running", "failed")).run_s == 1.0
    timed = Run(task_id="id", history=(RunEvent(5.0, "succeeded", run_s=0.25),))
    assert compute_run_outcome(merge_runs(seen("running"), timed)).run_s == 0.25
    assert compute_run_outcome(seen("running")).run_s is None


def test_endlessly_retried_task_keeps_its_newest_events():
    run = seen(*["running", "retrying"] * SIGHTINGS_MAX)
    assert len(run.history) == SIGHTINGS_MAX
    assert run.history[-1].at == 2.0 * SIGHTINGS_MAX


def test_full_description_takes_precedence_over_later_events():
    full = replace(seen("received"), description=Description(True, 1.0, "t", "q", args="(1,)"))
    later = replace(seen("running"), description=Description(False, 2.0, "t", "q"))
    assert merge_runs(full, later).description.args == "(1,)"
    assert merge_runs(later, full).description.args == "(1,)"
