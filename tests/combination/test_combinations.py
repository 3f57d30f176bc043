"""No combination of policies, features, operator actions and faults breaks the guarantees of docs/reliability.md."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from simulation.bugs import BUGS
from simulation.scenario import (
    ACTIONS,
    FAULTS,
    FEATURES,
    FIRST_SEED_WITH_CHILDREN,
    FIRST_SEED_WITH_ENCODINGS,
    FIRST_SEED_WITH_SENDERS,
    FIRST_SEED_WITH_STEPS,
    FIRST_SEED_WITH_STREAMS,
    HAND_OFF_FAULTS,
    PAIRS,
    SCHEDULES,
    SEEDS_THAT_ADD_A_TASK,
    SEEDS_WITH_PAYLOADS,
    TENANT_FEATURES,
    Act,
    Fault,
    Send,
    generate,
)

HERE = Path(__file__).parent
#: The coordination store. With "-broker", the broker is in the same database.
STORES = ("sqlite", "redis", "redis-broker", "postgres", "postgres-broker")
#: The seeds that `make test-full` runs on each store.
SEEDS = {
    "sqlite": range(18),
    "redis": [18, *range(20, 31), 32, *range(35, 49)],
    "redis-broker": [19, 31, 33, 34],
    "postgres": range(74, 77),
    "postgres-broker": range(6, 12),
}
#: The part of them that CI runs.
SEEDS_IN_CI = {
    "sqlite": [*range(7), 9, 11, 12, 13, 15, 17],
    "redis": [18, *range(20, 30)],
    "redis-broker": [19, 33],
    "postgres": [74, 76],
    "postgres-broker": [7, 8, 10],
}
TENANT_SEEDS = (1003, 1072, 1142)
SOAK_SEEDS = range(1000, 1000 + int(os.environ.get("CELERIAC_SOAK_SEEDS", "1000")))
#: A scenario takes several seconds, so all seeds in one test would exceed its timeout.
_SEEDS_PER_TEST = 20
_HISTORY_LINES = 80

pytestmark = pytest.mark.timeout(3600)


@pytest.fixture
def simulate(request, tmp_path) -> Callable[..., list[dict]]:
    """Run scenarios in a new interpreter, because the simulation replaces its threads and clocks."""

    def run(store: str, *arguments: object) -> list[dict]:
        url = ""
        if store.startswith("redis"):
            url = request.getfixturevalue("redis_server").database(13)
        elif store != "sqlite":
            url = request.getfixturevalue("postgres_server").new_database()
        path = os.pathsep.join(map(str, (HERE, HERE.parent, HERE.parents[1] / "src")))
        done = subprocess.run(
            [
                sys.executable,
                "-m",
                "simulation",
                "--json",
                f"--store={store}",
                f"--url={url}",
                *map(str, arguments),
            ],
            env={**os.environ, "PYTHONPATH": path, "PYTHONHASHSEED": "0"},
            cwd=tmp_path,
            capture_output=True,
            text=True,
            check=False,
        )
        reports = [json.loads(line) for line in done.stdout.splitlines()]
        assert reports, done.stderr
        assert done.returncode == any(report["violations"] for report in reports), done.stderr
        sys.stderr.write(done.stderr)
        return reports

    return run


@pytest.fixture
def sample(is_full_run) -> Callable[[Sequence[int], int], Sequence[int]]:
    """`sample(seeds, count)` returns the first `count` seeds in CI, and all of them with `--full`."""
    return lambda seeds, count: seeds if is_full_run else seeds[:count]


def assert_no_violations(store: str, reports: list[dict]) -> None:
    failed = [report for report in reports if report["violations"]]
    if not failed:
        return
    shortest = min(failed, key=lambda report: len(report["history"]))
    name = shortest["name"]
    lines = [
        f"{len(failed)} of {len(reports)} scenarios failed: {', '.join(report['name'] for report in failed)}",
        f"Scenario {name}: {shortest['scenario']}",
        *shortest["history"][:_HISTORY_LINES],
        *shortest["violations"],
        f"PYTHONPATH=tests:tests/combination python -m simulation --store {store} --verbose --logs {shlex.quote(name)}",
    ]
    pytest.fail("\n".join(lines), pytrace=False)


def faults_at_hand_offs(simulate, store: str, policies: str, *, is_exhaustive: bool) -> list[dict]:
    [clean] = simulate(store, f"{policies}//0")
    assert_no_violations(store, [clean])
    faults = {
        f"{policies}/{kind}/{hand_off}": hand_off
        for hand_off in range(0, clean["hand_offs"], 1 if is_exhaustive else 3)
        for kind in (HAND_OFF_FAULTS if is_exhaustive else [HAND_OFF_FAULTS[hand_off % len(HAND_OFF_FAULTS)]])
    }
    reports = simulate(store, *faults)
    # Each run has its own interleaving, and so may end before one of the clean run's last hand-offs.
    missed = [report for report in reports if not (report.get("faults") or report["violations"])]
    assert all(report["hand_offs"] <= faults[report["name"]] for report in missed), "a fault did not strike"
    assert len(missed) <= len(reports) / 4, "too many runs ended before their fault"
    return reports


def test_the_seeds_in_ci_cover_every_pair_feature_action_and_fault():
    scenarios = [generate(seed) for seeds in SEEDS_IN_CI.values() for seed in seeds]
    steps = [step for scenario in scenarios for step in scenario.steps]
    assert {scenario.policies for scenario in scenarios} == set(PAIRS)
    assert {feature for scenario in scenarios for feature in scenario.features} == set(FEATURES)
    assert {step.action for step in steps if isinstance(step, Act)} == set(ACTIONS)
    assert {step.kind for step in steps if isinstance(step, Fault)} == set(FAULTS)


@pytest.mark.parametrize("store", STORES)
def test_generated_scenarios_keep_the_guarantees(simulate, store, is_full_run):
    assert_no_violations(store, simulate(store, *(SEEDS if is_full_run else SEEDS_IN_CI)[store]))


def test_a_fault_at_every_third_hand_off_keeps_the_guarantees(simulate):
    assert_no_violations(
        "redis", faults_at_hand_offs(simulate, "redis", "concurrency+limit", is_exhaustive=False)
    )


def test_only_the_dependent_of_a_call_that_left_no_outcome_fails(simulate):
    assert_no_violations("redis", simulate("redis", "concurrency+limit/late dependent"))


def test_an_error_after_a_fetch_was_committed_strands_nothing(simulate):
    assert_no_violations("redis", simulate("redis", 330))


def test_every_sender_keeps_the_guarantees(simulate, sample):
    policies = ("concurrency+rate", "limit+join", "limit+again", "concurrency+batch", "rate+debounce")
    names = [f"{pair}/every sender" for pair in policies]
    seeds = sample(range(FIRST_SEED_WITH_SENDERS, FIRST_SEED_WITH_SENDERS + 4), 1)
    assert_no_violations("redis", simulate("redis", *names, *seeds))


def test_resumable_calls_keep_the_guarantees(simulate, sample):
    seeds = sample(range(FIRST_SEED_WITH_STEPS, FIRST_SEED_WITH_STEPS + 4), 2)
    assert_no_violations("redis", simulate("redis", *seeds))


def test_calls_with_children_keep_the_guarantees(simulate, sample):
    seeds = sample(range(FIRST_SEED_WITH_CHILDREN, FIRST_SEED_WITH_CHILDREN + 3), 1)
    assert_no_violations("redis", simulate("redis", *seeds))


def test_a_deploy_that_adds_a_task_keeps_the_guarantees(simulate, sample):
    reports = simulate("redis", "--logs", *sample(SEEDS_THAT_ADD_A_TASK[:2], 1))
    assert_no_violations("redis", reports)
    assert all("postponing the unknown task" in "".join(report["history"]) for report in reports)


def test_fair_limits_ordered_keys_and_stored_schedules_keep_the_guarantees(simulate):
    scenarios = [generate(seed) for seed in TENANT_SEEDS]
    assert {feature for it in scenarios for feature in it.features} >= set(TENANT_FEATURES)
    assert {step.form for it in scenarios for step in it.steps if isinstance(step, Send)} >= set(SCHEDULES)
    assert_no_violations("redis", simulate("redis", "ordered//0", *TENANT_SEEDS))


def test_redelivery_that_is_blocked_beside_its_own_continuation_does_not_lose_the_task(simulate):
    assert_no_violations("redis", simulate("redis", 1094))


def test_replay_of_a_task_whose_dependency_failed_waits_for_its_limit(simulate):
    assert_no_violations("redis", simulate("redis", 1097))


def test_deferred_copy_of_a_finished_call_repeats_no_step(simulate):
    assert_no_violations("redis-broker", simulate("redis-broker", 1093))


@pytest.mark.full
def test_seeds_that_have_found_faults_keep_the_guarantees(simulate):
    assert_no_violations("redis", simulate("redis", 1029, 1216, 1227, 1300, 1306, 1475, 1507, 1537, 1615))


@pytest.mark.full
@pytest.mark.parametrize("store", STORES)
def test_a_fault_does_not_change_the_order_of_an_ordered_key(simulate, store):
    reports = faults_at_hand_offs(simulate, store, "ordered", is_exhaustive=False)
    assert_no_violations(store, [*reports, *simulate(store, *TENANT_SEEDS)])


@pytest.mark.full
@pytest.mark.parametrize("store", ["sqlite", "redis-broker", "postgres-broker"])
def test_a_fault_loses_nothing_of_a_spooled_group_that_is_longer_than_its_queue(simulate, store):
    assert_no_violations(store, faults_at_hand_offs(simulate, store, "spool", is_exhaustive=False))


def test_a_spool_whose_commit_fails_does_not_promise_that_nothing_was_sent(simulate):
    [report] = simulate("sqlite", "spool/lost reply/3")
    assert_no_violations("sqlite", [report])
    assert "is in doubt: NotSent SEND-004" in "".join(report["history"])


def test_a_crash_in_replace_repeats_no_step_of_the_replacement(simulate):
    assert_no_violations("sqlite", simulate("sqlite", 417))


def test_streams_costs_serializers_and_stored_payloads_keep_the_guarantees(simulate, sample):
    firsts = (FIRST_SEED_WITH_STREAMS, FIRST_SEED_WITH_ENCODINGS)
    seeds = [first + n for first in firsts for n in sample(range(2), 1)]
    # In 618, the first worker crashes, and its resumable task is moved.
    assert_no_violations("redis", simulate("redis", *seeds, *sample(SEEDS_WITH_PAYLOADS[:2], 1), 618))


@pytest.mark.full
@pytest.mark.parametrize("store", STORES)
def test_a_fault_at_a_checkpoint_keeps_the_guarantees(simulate, store):
    assert_no_violations(store, faults_at_hand_offs(simulate, store, "steps", is_exhaustive=False))


@pytest.mark.parametrize("store", ["redis", pytest.param("redis-broker", marks=pytest.mark.full)])
def test_a_seed_always_gives_the_same_history(simulate, store):
    assert simulate(store, 3, 8) == simulate(store, 8, 3)[::-1]


@pytest.mark.full
@pytest.mark.parametrize("name", BUGS)
def test_an_injected_bug_is_found(simulate, name):
    bug = BUGS[name]
    reports = simulate("redis", "--bug", name, *bug.scenarios)
    violations = reports[-1]["violations"]
    assert any(violation.startswith(bug.violation) for violation in violations), violations


@pytest.mark.soak
@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("first_seed", SOAK_SEEDS[::_SEEDS_PER_TEST])
def test_many_generated_scenarios_keep_the_guarantees(simulate, store, first_seed):
    seeds = range(first_seed, min(first_seed + _SEEDS_PER_TEST, SOAK_SEEDS.stop))
    assert_no_violations(store, simulate(store, *seeds))


@pytest.mark.soak
@pytest.mark.parametrize("policies", ["+".join(pair) for pair in PAIRS if pair[0] == "concurrency"])
@pytest.mark.parametrize("store", STORES)
def test_every_fault_at_every_hand_off_keeps_the_guarantees(simulate, store, policies):
    assert_no_violations(store, faults_at_hand_offs(simulate, store, policies, is_exhaustive=True))
