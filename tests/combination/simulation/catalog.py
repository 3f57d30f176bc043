"""The names of scenarios: seeds, saved files, and small fixed scenarios with a fault at any hand-off."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from simulation.generator import generate
from simulation.scenario import FAULTS, POLICIES, SENDERS, Audit, Fault, Scenario, Send, Wait

#: CI repeats every scenario in this directory.
SAVED = Path(__file__).parents[1] / "scenarios"

#: The scenarios in which a name such as "steps/lost reply/3" places a fault.
SUBJECTS = {
    "limits": Scenario(0, ("concurrency", "limit"), steps=(Send(duration_s=0.5), Wait(0.2), Send(), Send())),
    "children": Scenario(0, ("concurrency",), ("ignore_result",), (Send(resumes="calls"),)),
    "steps": Scenario(
        0,
        ("concurrency",),
        steps=(Send(duration_s=2.5, resumes="sleeps"), Send(behaviour="retries", resumes="steps")),
    ),
    "ordered": Scenario(
        0,
        ("concurrency", "limit"),
        ("ordered", "fair", "replays", "late release"),
        (Send(behaviour="retries"), Send(behaviour="fails"), Send(key="b"), Send(priority=9)),
    ),
    # The failure opens the breaker, which parks the other calls.
    "breaker": Scenario(0, ("breaker",), steps=(Send(behaviour="fails"), Wait(1.5), Send(), Send(), Send())),
    # The group and the chord are longer than their queue.
    "spool": Scenario(
        0,
        ("concurrency",),
        ("spool", "short queue"),
        (
            Fault("broker outage", "sender", duration_s=20.0),
            Send("other", form="group"),
            Send("other", form="chord"),
            Send(),
        ),
    ),
}


def parse(names: Iterable[str], store: str | None = None) -> Iterator[tuple[str, Scenario]]:
    """Yield each named scenario with its name. `store` replaces the scenario's own store.

    Raises:
        LookupError: If a name is unknown, a range is empty or a file is not a scenario.
    """
    for name in names:
        if seeds := re.fullmatch(r"(\d+)(?:-(\d+))?", name):
            numbers = range(int(seeds[1]), int(seeds[2] or seeds[1]) + 1)
            if not numbers:
                raise LookupError(f'the range "{name}" is empty: put the lower seed first')
            for seed in numbers:
                yield str(seed), generate(seed, store)
        else:
            scenario = _find(name)
            yield name, replace(scenario, store=store or scenario.store)


def _find(name: str) -> Scenario:
    for path in (Path(name), SAVED / f"{name}.json"):
        if path.is_file():
            return _read(path)
    match name.split("/"):
        case [subject] if subject in SUBJECTS:
            return SUBJECTS[subject]
        case [subject, kind, hand_off] if subject in SUBJECTS and hand_off.isdecimal():
            _check_choice(kind, FAULTS)
            fault = Fault(kind, skip=int(hand_off), duration_s=7.0)
            return replace(SUBJECTS[subject], steps=(fault, *SUBJECTS[subject].steps))
        case [policies, "every sender"]:
            for policy in policies.split("+"):
                _check_choice(policy, POLICIES)
            return _with_every_sender(tuple(policies.split("+")))
    raise LookupError(
        f'"{name}" is not a seed, a file, a scenario in {SAVED} or one of {", ".join(SUBJECTS)}'
    )


def _read(path: Path) -> Scenario:
    try:
        return Scenario.from_json(path.read_text())
    except (KeyError, TypeError, ValueError) as error:
        raise LookupError(f"{path} is not a saved scenario: {type(error).__name__}: {error}") from error


def _check_choice(name: str, choices: tuple[str, ...]) -> None:
    if name not in choices:
        raise LookupError(f'"{name}" is not one of {", ".join(choices)}')


def _with_every_sender(policies: tuple[str, ...]) -> Scenario:
    """Return a scenario in which every sender makes the same call twice, while earlier ones are running."""
    sends = [Send(form=form, duration_s=1.2) for form in (*SENDERS, "plain", "outbox") for _ in range(2)]
    return Scenario(0, policies, steps=(*sends[:4], Audit(), *sends[4:], Audit()))
