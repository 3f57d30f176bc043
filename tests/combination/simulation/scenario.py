"""Generation of scenarios. The same seed always gives the same scenario."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial

UNIQUE = ("join", "drop", "replace", "again")
MERGING = (*UNIQUE, "debounce")
NEWEST_WINS = ("replace", "again", "debounce")
POLICIES = ("concurrency", "rate", "limit", "breaker", "batch", *MERGING)
#: A plan allows only one of these on a task.
_EXCLUSIVE = {"batch", *MERGING}
PAIRS = [pair for pair in itertools.combinations(POLICIES, 2) if not set(pair) <= _EXCLUSIVE]

#: Features that apply to the whole app.
SETTINGS = ("encryption", "compression", "ignore_result", "base class", "spool", "tenants")
#: Ways to send a call.
FORMS = ("countdown", "expires", "task_id", "outbox", "rollback", "group", "chain", "chord", "after", "event")
#: Senders other than the application's code. Any of them can send a plain call.
SENDERS = ("beat", "celery beat", "command", "console")
#: From this seed on, some plain calls come from those senders.
FIRST_SEED_WITH_SENDERS = 200
#: From this seed on, some calls are resumable.
FIRST_SEED_WITH_STEPS = 300
#: From this seed on, some calls are sent with their own serializer and compression.
FIRST_SEED_WITH_ENCODINGS = 400
#: From this seed on, calls in two of three scenarios stream their output, and are charged under named rates.
FIRST_SEED_WITH_STREAMS = 700
#: From this seed on, some resumable calls wait for children.
FIRST_SEED_WITH_CHILDREN = 800
#: From this seed on, scenarios have priorities, stored schedules and some of `TENANT_FEATURES`.
SEEDS_WITH_TENANTS = range(1000, 1400)
#: A fair limit, ordered keys, `charge_cost` within a run, and `pause_limit` for one key.
TENANT_FEATURES = ("fair", "ordered", "charges", "paused keys")
#: A stored schedule that sends the call once: set directly, in a transaction, or in one that must leave no trace.
SCHEDULES = ("schedule", "staged schedule", "rolled-back schedule", "deleted schedule")
#: The named rate of each task, and of the shared limit.
TOKENS_PER_S = 10
#: These seeds of every thousand have arguments and step values that are stored by reference.
SEEDS_WITH_PAYLOADS = range(600, 700)
#: These seeds of every thousand start during a deploy that adds the task "work", which the senders already know.
SEEDS_THAT_ADD_A_TASK = range(900, 1000)
#: What a call does when it runs.
BEHAVIOURS = ("retries", "fails", "replaces itself")
FEATURES = (*SETTINGS, *FORMS, *BEHAVIOURS)

PLAN_CHANGES = ("remove limits", "rename limit", "rename entry", "remove task")
ACTIONS = (
    "pause task",
    "pause key",
    "pause queue",
    "cancel",
    "purge",
    "replay",
    "reschedule",
    "move",
    *PLAN_CHANGES,
)

HAND_OFF_FAULTS = ("crash before", "crash after", "lost request", "lost reply", "late reply")
FAULTS = (*HAND_OFF_FAULTS, "kill", "coordination outage", "broker outage", "results outage")

#: How long after its end a task without a stored result can be named in `after=`.
OUTCOME_REMEMBERED_S = 30.0


@dataclass(frozen=True)
class Send:
    """Send one call, or several for a canvas. With checkpoints, `resumes` is "steps", "sleeps" or "calls"."""

    task: str = "work"
    key: str = "a"
    tenant: str | None = None
    form: str = "plain"
    behaviour: str = "succeeds"
    duration_s: float = 0.1
    resumes: str = ""
    is_pickled: bool = False
    priority: int = 0


@dataclass(frozen=True)
class Act:
    """Perform an operator action. `choice` selects its target."""

    action: str
    choice: int = 0


@dataclass(frozen=True)
class Fault:
    """Inject a fault. A hand-off fault strikes after `skip` more hand-offs of processes with this role."""

    kind: str
    role: str = ""
    skip: int = 0
    duration_s: float = 0.0


@dataclass(frozen=True)
class Wait:
    duration_s: float


@dataclass(frozen=True)
class Audit:
    """Compare the reported states and counts with the model."""


Step = Send | Act | Fault | Wait | Audit


@dataclass(frozen=True)
class Scenario:
    seed: int
    policies: tuple[str, ...]
    features: tuple[str, ...] = ()
    steps: tuple[Step, ...] = field(default=(), repr=False)
    capacity: int = 1
    starts_per_s: int = 2
    is_keyed: bool = True

    def has(self, *names: str) -> bool:
        return any(name in self.policies or name in self.features for name in names)

    @property
    def has_steps(self) -> bool:
        return any(isinstance(step, Send) and step.resumes for step in self.steps)

    @property
    def has_removals(self) -> bool:
        return any(isinstance(step, Act) and step.action in ("cancel", "purge") for step in self.steps)

    @property
    def has_streams(self) -> bool:
        return self.seed >= FIRST_SEED_WITH_STREAMS and self.seed % 3 != 0

    @property
    def has_pickles(self) -> bool:
        return any(isinstance(step, Send) and step.is_pickled for step in self.steps)

    @property
    def has_payloads(self) -> bool:
        return self.seed % 1000 in SEEDS_WITH_PAYLOADS

    @property
    def old_workers(self) -> int:
        """How many of the first two workers lack the task "work". Only a rendered deployment may start with two."""
        return 1 + self.seed % 2 if self.seed % 1000 in SEEDS_THAT_ADD_A_TASK else 0

    def __str__(self) -> str:
        keyed = "by key" if self.is_keyed else "by task"
        actions = [step.action for step in self.steps if isinstance(step, Act)]
        details = ", ".join([keyed, f"capacity {self.capacity}", *self.features, *actions])
        return f"{' + '.join(self.policies)} ({details})"


def generate(seed: int) -> Scenario:
    """Return the scenario for a seed.

    Consecutive seeds cycle through the pairs, features, actions and faults, so a short range covers all of them.
    Everything else is random.
    """
    rng = random.Random(seed)
    policies = PAIRS[seed % len(PAIRS)]
    features = tuple(
        dict.fromkeys([FEATURES[seed % len(FEATURES)], *rng.sample(FEATURES, rng.randint(0, 2))])
    )
    # One more slot than there are actions, so that some scenarios have none.
    actions = [*ACTIONS[seed % (len(ACTIONS) + 1) :][:1], *rng.sample(ACTIONS, rng.random() < 0.25)]
    faults = (
        [FAULTS[seed // 2 % len(FAULTS)], *rng.sample(FAULTS, rng.random() < 0.3)]
        if rng.random() < 0.6
        else []
    )
    if seed % 1000 in SEEDS_THAT_ADD_A_TASK:
        actions = [*(action for action in actions if action not in PLAN_CHANGES), "add task"]
    if "spool" in features:
        faults.append("broker outage")
    for action, needed in (("replay", "fails"), ("reschedule", "countdown")):
        if action in actions and needed not in features:
            features += (needed,)

    groups: list[list[Step]] = []
    for _ in range(rng.randint(6, 10)):
        pause_s = rng.choice((0, 0, 0, 0.05, 0.4, 1.5))
        send = _send(rng, policies, features)
        if seed >= FIRST_SEED_WITH_SENDERS and send.form == "plain" and not send.tenant:
            send = replace(send, form=rng.choice(("plain", "plain", *SENDERS)))
        if seed >= FIRST_SEED_WITH_STEPS:
            send = replace(send, resumes=rng.choice(("", "steps", "sleeps")))
        if seed >= FIRST_SEED_WITH_CHILDREN and send.resumes == "steps":
            send = replace(send, resumes="calls")
        if seed >= FIRST_SEED_WITH_ENCODINGS and send.form not in SENDERS:
            send = replace(send, is_pickled=rng.random() < 0.6)
        groups.append([send, *([Wait(pause_s)] if pause_s else [])])
    for action in actions:
        earliest = 1 if action.startswith("pause") else len(groups) // 2
        groups.insert(rng.randint(earliest, len(groups)), [Act(action, rng.randrange(100))])
    for kind in faults:
        groups.insert(rng.randint(1, len(groups) - 1), [_fault(rng, kind)])
    groups.insert(rng.randint(len(groups) // 2, len(groups)), [Audit()])
    scenario = Scenario(
        seed,
        policies,
        features,
        (*itertools.chain(*groups), Audit()),
        capacity=rng.choice((1, 1, 2)),
        starts_per_s=rng.choice((1, 2)),
        is_keyed=bool(set(policies) & set(MERGING)) or rng.random() < 0.6,
    )
    return _with_tenant_features(scenario, rng) if seed in SEEDS_WITH_TENANTS else scenario


def _with_tenant_features(scenario: Scenario, rng: random.Random) -> Scenario:
    added = [feature for feature in TENANT_FEATURES if rng.random() < 0.6]
    kept = [policy for policy in scenario.policies if not ("ordered" in added and policy in MERGING)]
    needed = [policy for name, policy in (("fair", "limit"), ("ordered", "concurrency")) if name in added]
    behaviours = ["retries", "fails"] * ("ordered" in added) + ["pauses its key"] * ("paused keys" in added)
    steps: list[Step] = []
    for step in scenario.steps:
        if isinstance(step, Send):
            if step.form in ("plain", *SENDERS) and not step.tenant and rng.random() < 0.3:
                step = replace(step, form=rng.choice(SCHEDULES), is_pickled=False)  # noqa: PLW2901
            if behaviours and step.behaviour == "succeeds" and rng.random() < 0.5:
                step = replace(step, behaviour=rng.choice(behaviours))  # noqa: PLW2901
            if not scenario.has("batch"):  # Calls with different priorities are in different batches.
                step = replace(step, priority=rng.choice((0, 0, 5, 9)))  # noqa: PLW2901
        steps.append(step)
    if "fair" in added:
        for _ in range(rng.randint(0, 2)):
            steps.insert(rng.randrange(len(steps)), Act("limit key", rng.randrange(3)))
    if any(isinstance(step, Send) and step.form in SCHEDULES[1:] for step in steps):
        added.append("outbox")
    return replace(
        scenario,
        policies=tuple(dict.fromkeys([*kept, *needed])),
        features=tuple(dict.fromkeys([*scenario.features, *added])),
        steps=tuple(steps),
        capacity=1 if "ordered" in added else scenario.capacity,
        is_keyed=scenario.is_keyed or "fair" in added,
    )


def with_fault_at(policies: tuple[str, ...], kind: str, hand_off: int) -> Scenario:
    """Return a small, fixed scenario with one fault at the given hand-off."""
    fault = [Fault(kind, skip=hand_off, duration_s=7.0)] if kind else []
    sends = (Send(duration_s=0.5), Wait(0.2), Send(), Send())
    return Scenario(0, policies, steps=(*fault, *sends))


def with_children_and_fault_at(kind: str, hand_off: int) -> Scenario:
    """Return a scenario with a call that waits for children, and one fault at the given hand-off."""
    fault = [Fault(kind, skip=hand_off, duration_s=7.0)] if kind else []
    return Scenario(0, ("concurrency",), ("ignore_result",), (*fault, Send(resumes="calls")))


def with_steps_and_fault_at(kind: str, hand_off: int) -> Scenario:
    """Return a scenario with two resumable calls, and one fault at the given hand-off."""
    fault = [Fault(kind, skip=hand_off, duration_s=7.0)] if kind else []
    sends = (Send(duration_s=2.5, resumes="sleeps"), Send(behaviour="retries", resumes="steps"))
    return Scenario(0, ("concurrency",), steps=(*fault, *sends))


def with_order_and_fault_at(kind: str, hand_off: int) -> Scenario:
    """Return a scenario in which an ordered key has a retry and a dead letter, with one fault at the given hand-off."""
    fault = [Fault(kind, skip=hand_off, duration_s=7.0)] if kind else []
    sends = (Send(behaviour="retries"), Send(behaviour="fails"), Send(key="b"), Send(priority=9))
    return Scenario(hand_off, ("concurrency", "limit"), ("ordered", "fair"), (*fault, *sends))


def with_spool_and_fault_at(kind: str, hand_off: int) -> Scenario:
    """Return a scenario that spools a group and a chord that are longer than their queue, with one fault."""
    fault = [Fault(kind, skip=hand_off, duration_s=7.0)] if kind else []
    outage = Fault("broker outage", "sender", duration_s=20.0)
    sends = (Send("other", form="group"), Send("other", form="chord"), Send())
    return Scenario(0, ("concurrency",), ("spool", "short queue"), (*fault, outage, *sends))


def with_late_dependent(policies: tuple[str, ...]) -> Scenario:
    """Return a scenario with two dependents: of a call that left no outcome, and of one that is blocked for long."""
    forgotten = (Send(), Wait(OUTCOME_REMEMBERED_S + 5), Send(form="after"))
    return Scenario(
        0, policies, ("ignore_result",), (*forgotten, Send(duration_s=100), Send(), Send(form="after"))
    )


def with_every_sender(policies: tuple[str, ...]) -> Scenario:
    """Return a scenario in which every sender makes the same call twice, while earlier ones are running."""
    sends = [Send(form=form, duration_s=1.2) for form in (*SENDERS, "plain", "outbox") for _ in range(2)]
    return Scenario(0, policies, ("outbox",), (*sends[:4], Audit(), *sends[4:], Audit()))


_FIXED_SCENARIOS = {
    "children": with_children_and_fault_at,
    "ordered": with_order_and_fault_at,
    "spool": with_spool_and_fault_at,
    "steps": with_steps_and_fault_at,
}


def parse(names: Iterable[str]) -> Iterator[tuple[str, Scenario]]:
    """Yield the scenarios for seeds such as "7", ranges such as "0-99", and names such as "rate+batch/lost reply/3"."""
    for name in names:
        if name.endswith("/late dependent"):
            yield name, with_late_dependent(tuple(name.partition("/")[0].split("+")))
        elif name.endswith("/every sender"):
            yield name, with_every_sender(tuple(name.partition("/")[0].split("+")))
        elif "/" in name:
            subject, kind, hand_off = name.split("/")
            build = _FIXED_SCENARIOS.get(subject) or partial(with_fault_at, tuple(subject.split("+")))
            yield name, build(kind, int(hand_off))
        else:
            first, _, last = name.partition("-")
            for seed in range(int(first), int(last or first) + 1):
                yield str(seed), generate(seed)


def _send(rng: random.Random, policies: tuple[str, ...], features: tuple[str, ...]) -> Send:
    def pick(options: tuple[str, ...], default: str, probability: float) -> str:
        enabled = [option for option in options if option in features]
        return rng.choice(enabled) if enabled and rng.random() < probability else default

    behaviour = pick(BEHAVIOURS, "succeeds", 0.35)
    if behaviour == "succeeds" and "breaker" in policies and rng.random() < 0.3:
        behaviour = "retries"
    if behaviour == "replaces itself" and "batch" in policies:
        behaviour = "succeeds"
    return Send(
        task="other" if rng.random() < 0.15 else "work",
        key=rng.choice("aaab"),
        tenant=rng.choice(("north", "south")) if "tenants" in features else None,
        form=pick(FORMS, "plain", 0.45),
        behaviour=behaviour,
        duration_s=rng.choice((0.01, 0.3, 0.3, 1.2, 2.5)),
    )


def _fault(rng: random.Random, kind: str) -> Fault:
    match kind:
        case "kill":
            return Fault(kind, "worker", skip=rng.randrange(2))
        case "coordination outage":
            return Fault(kind, duration_s=rng.choice((4.0, 40.0)))
        case "broker outage":
            return Fault(kind, rng.choice(("sender", "sender", "")), duration_s=7.0)
        case "results outage":
            return Fault(kind, duration_s=rng.choice((3.0, 12.0)))
    role = rng.choice(("worker", "worker", "sender", ""))
    skip = rng.randrange(5 if role == "sender" else 20)
    return Fault(kind, role, skip, duration_s=rng.choice((0.3, 7.0, 20.0)))
