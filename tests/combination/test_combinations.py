"""No combination of policies, features, operator actions and faults breaks the guarantees of docs/reliability.md."""

import itertools
import pkgutil
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from simulation.bugs import BUGS
from simulation.catalog import SAVED, parse
from simulation.generator import generate
from simulation.scenario import (
    ACTIONS,
    BEHAVIOURS,
    CLIENTS,
    FAULTS,
    FEATURES,
    FORMS,
    HAND_OFF_FAULTS,
    PAIRS,
    RESUMES,
    STORES,
    Act,
    Fault,
    Override,
    Scenario,
    Send,
    Wait,
)
from simulation.search import Search
from simulation.simulator import Report, Simulator

#: A few seeds show that generated scenarios run. The search tries the others, and a fix is guarded by a file.
SEEDS = (13, 103, 770, 1445)
CHOICES = {
    *(*PAIRS, *FEATURES, *STORES, *FAULTS),
    *(*FORMS, *CLIENTS, *BEHAVIOURS, *RESUMES, "tenant", "is_pickled", "priority", "is_distant"),
    *(*ACTIONS, "add task", "override"),
}
_HISTORY_LINES = 80

pytestmark = [pytest.mark.timeout(3600), pytest.mark.sampled(one_in=4)]


@pytest.fixture(scope="module")
def simulator(request) -> Iterator[Simulator]:
    def find_server(kind: str) -> str:
        if kind == "redis":
            return request.getfixturevalue("redis_server").database(13)
        return request.getfixturevalue("postgres_server").new_database()

    with closing(Simulator(find_server)) as simulator:
        yield simulator


@pytest.fixture
def check(simulator) -> Callable[..., Report]:
    """Run a scenario, and fail the test if it has a violation."""

    def run(name: object, store: str | None = None) -> Report:
        [(name, scenario)] = parse([str(name)], store)
        report = simulator.run(scenario)
        if report.violations:
            arguments = f"--store {scenario.store} --verbose --logs {shlex.quote(name)}"
            lines = [
                f"Scenario {name}: {scenario}",
                *report.history[:_HISTORY_LINES],
                *report.violations,
                f"PYTHONPATH=tests:tests/combination python -m simulation {arguments}",
            ]
            pytest.fail("\n".join(lines), pytrace=False)
        return report

    return run


def choices_of(scenario: Scenario) -> set[object]:
    choices = {scenario.store, *scenario.features, *scenario.actions}
    choices.update(itertools.permutations(scenario.policies, 2))
    for step in scenario.steps:
        match step:
            case Send():
                choices.update((step.form, step.client, step.behaviour, step.resumes))
                choices.update(name for name, value in vars(step).items() if value)
            case Fault():
                choices.add(step.kind)
            case Override():
                choices.add("override")
    return choices & CHOICES


def saved_names(pattern: str) -> list[str]:
    return sorted(str(path.relative_to(SAVED).with_suffix("")) for path in SAVED.glob(pattern))


def test_the_generator_makes_every_choice():
    assert {choice for seed in range(1500) for choice in choices_of(generate(seed))} == CHOICES


@pytest.mark.parametrize(
    "name",
    ["9-3", "steps/boom/3", "steps/lost reply/x", "rat/every sender", pytest.param(__file__, id="file")],
)
def test_a_name_that_describes_no_scenario_is_refused(name):
    with pytest.raises(LookupError):
        list(parse([name]))


def test_every_pair_of_policies_meets_every_fault_and_store():
    missing = set(itertools.product(PAIRS, (*FAULTS, *STORES, "bare", "streams")))
    for seed in range(10_000):
        choices = choices_of(generate(seed))
        missing -= set(itertools.product(choices.intersection(PAIRS), choices))
        if not missing:
            break
    assert not missing


def test_the_manual_has_each_sentence_that_the_model_cites():
    here = Path(__file__).parent
    sources = "".join(path.read_text() for path in here.glob("*/*.py"))
    citations = re.findall(r'# (\S+\.md): "(.+)"', sources)
    assert citations
    missing = []
    for page, words in citations:
        markdown = (here.parents[1] / "docs" / page).read_text()
        text = re.sub(r"\[([^\[\]]+)\]\([^)]+\)", r"\1", markdown).replace("**", "")
        if words not in text:
            missing.append((page, words))
    assert missing == []


def test_a_file_keeps_everything_about_a_scenario():
    for scenario in map(generate, range(100)):
        assert Scenario.from_json(scenario.to_json()) == scenario


@pytest.mark.parametrize("seed", SEEDS)
def test_generated_scenarios_keep_the_guarantees(check, seed):
    check(seed)


@pytest.mark.parametrize("name", saved_names("*.json"))
def test_saved_scenarios_keep_the_guarantees(check, name):
    report = check(name)
    if any(isinstance(step, Fault) for step in report.scenario.steps):
        assert report.faults, "no fault has struck: its site may name a function that was renamed"


@pytest.mark.full
@pytest.mark.parametrize("name", saved_names("full/*.json"))
def test_long_saved_scenarios_keep_the_guarantees(check, name):
    check(name)


@pytest.mark.full
@pytest.mark.parametrize("name", saved_names("known/*.json"))
def test_known_faults_still_occur(simulator, name):
    [(_, scenario)] = parse([name], None)
    assert simulator.run(scenario).violations, "move this file out of known/, and its fault out of the manual"


def check_every_third_hand_off(check, subject: str, store: str) -> None:
    hand_offs = range(0, check(subject, store).hand_offs, 3)
    missed = 0
    for hand_off in hand_offs:
        kind = HAND_OFF_FAULTS[hand_off % len(HAND_OFF_FAULTS)]
        report = check(f"{subject}/{kind}/{hand_off}", store)
        if kind not in report.faults:
            # A run can end before one of the clean run's last hand-offs.
            assert report.hand_offs <= hand_off, "a fault did not strike"
            missed += 1
    assert missed <= len(hand_offs) / 4, "too many runs ended before their fault"


def test_a_fault_at_every_third_hand_off_keeps_the_guarantees(check):
    check_every_third_hand_off(check, "limits", "redis")


@pytest.mark.full
@pytest.mark.parametrize(
    ("subject", "store"),
    [
        pytest.param("limits", "postgres-broker", marks=pytest.mark.soak),
        ("children", "redis"),
        pytest.param("steps", "redis-broker", marks=pytest.mark.soak),
        ("ordered", "redis"),
        ("breaker", "redis"),
        pytest.param("spool", "sqlite", marks=pytest.mark.soak),
    ],
)
def test_faults_in_other_subjects_and_stores_keep_the_guarantees(check, subject, store):
    check_every_third_hand_off(check, subject, store)


@pytest.mark.parametrize(
    "policies",
    [
        "concurrency+rate",
        "limit+join",
        "limit+again",
        "limit+supersede",
        "concurrency+batch",
        "rate+debounce",
    ],
)
@pytest.mark.full(except_for=["limit+join", "limit+supersede", "concurrency+batch"])
def test_every_sender_keeps_the_guarantees(check, policies):
    check(f"{policies}/every sender")


def test_a_call_waits_for_the_deploy_that_adds_its_task(simulator):
    scenario = Scenario(0, ("concurrency",), steps=(Send(), Wait(1.0), Act("add task")), old_workers=2)
    report = simulator.run(scenario, logs=True)
    assert report.violations == []
    assert "postponing the unknown task" in "".join(report.history)


def test_a_spool_whose_commit_fails_does_not_promise_that_nothing_was_sent(check):
    report = check("spool/lost reply/3", "sqlite")
    assert "is in doubt: NotSent SEND-004" in "".join(report.history)


@pytest.mark.full
@pytest.mark.parametrize("store", ["redis", pytest.param("redis-broker", marks=pytest.mark.full)])
def test_a_scenario_gives_the_same_history_again_and_with_pinned_faults(check, simulator, store):
    first = check("steps/crash after/20", store)
    assert first.pinned.steps[0].site
    assert simulator.run(first.pinned).history == first.history


@pytest.mark.full
def test_a_failure_is_saved_with_only_what_it_needs(simulator, tmp_path):
    steps = (Send(), Send(), Wait(0.4), Fault("late reply", "operator"))
    failure = simulator.run(Scenario(7, ("concurrency",), ("bare",), steps), bug="capacity-off-by-one")
    Search(0, tmp_path, shrink_s=3600, bug="capacity-off-by-one").save(failure, simulator)
    saved = Scenario.from_json((tmp_path / "concurrency-7.json").read_text())
    assert saved == Scenario(7, ("concurrency",), steps=(Send(), Send()))


@pytest.mark.soak
def test_a_search_ends_when_it_has_found_an_injected_bug(simulator, tmp_path):
    bug = "capacity-off-by-one"
    [path, *_] = Search(30, tmp_path, shrink_s=0, store="sqlite", bug=bug).run(first_seed=0, jobs=2)
    assert simulator.run(Scenario.from_json(path.read_text()), bug=bug).violations


def test_the_injected_bugs_replace_functions_that_exist():
    for bug in BUGS.values():
        assert all(callable(pkgutil.resolve_name(target)) for target in bug.patches)


@pytest.mark.full
@pytest.mark.parametrize("name", [name for name, bug in BUGS.items() if bug.scenarios])
def test_an_injected_bug_is_found(simulator, name):
    bug = BUGS[name]
    reports = (simulator.run(scenario, bug=name) for _, scenario in parse(bug.scenarios))
    assert any(bug.violation in report.kinds for report in reports)
