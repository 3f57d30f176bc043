"""Evaluation of the rules against one snapshot. A failed reading or rule does not affect the others."""

import time
from collections.abc import Iterable, Sequence
from contextlib import suppress

import msgspec

from celeriac.control.broker import QueueReport
from celeriac.control.fleet.worker_queries import pool_of_worker
from celeriac.control.storage.probing import first_line_of_error
from celeriac.doctor.explaining.cards import may_be_backlog
from celeriac.doctor.explaining.evidence import add_evidence
from celeriac.doctor.finding import CallQuery, DoctorRule, Finding, RuleDisabled, format_url_without_secrets
from celeriac.doctor.incidents import Incident, join_findings, short_digest
from celeriac.doctor.readings.snapshot import READING_TIMEOUT_S, ReadingUnavailable, SystemSnapshot
from celeriac.doctor.rules import RULES
from celeriac.errors import CeleriacError, CommandError
from celeriac.message.user_data import Public
from celeriac.plan import Plan
from celeriac.plan.report import closest_match
from celeriac.runtime import System

#: These find an unreachable store. They are quick, so the console repeats them far more often than the others.
OUTAGE_RULES = ("broker-away", "results-away", "coordination-away", "records-away", "store-away")


class SkippedRule(msgspec.Struct, frozen=True, kw_only=True):
    """A rule that was skipped because its data was unavailable. `look` names that data, and `why` is the error."""

    code: Public[str]
    rule: Public[str]
    look: Public[str]
    why: Public[str]


class DoctorReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of evaluating the rules.

    Attributes:
        findings: Trouble first, then advice, each in the order of the rules.
        judged: The number of rules that were evaluated.
        incidents: The same findings, joined by cause and ranked.
        disabled: The rules whose data the system does not collect.
        at: When the checks began, in epoch seconds.
        ready: The number of ready calls in each queue, if an incident may be about a backlog.
    """

    findings: tuple[Finding, ...]
    unjudged: tuple[SkippedRule, ...]
    judged: int
    took_s: float
    incidents: tuple[Incident, ...] = ()
    disabled: tuple[SkippedRule, ...] = ()
    at: float | None = None
    ready: Public[dict[str, int]] = {}

    @property
    def is_healthy(self) -> bool:
        """Whether every finding of the level "trouble" belongs to a muted incident."""
        return not any(incident.needs_attention for incident in self.incidents)

    @property
    def outage_keys(self) -> frozenset[str]:
        """The keys of the findings of `OUTAGE_RULES`."""
        return frozenset(each.key for each in self.findings if each.rule in OUTAGE_RULES)

    def with_outages_of(self, newer: DoctorReport) -> DoctorReport:
        """Return this report with the outages of a newer one, which has evaluated only `OUTAGE_RULES`."""
        if newer.outage_keys == self.outage_keys:
            return self
        findings = [each for each in self.findings if each.rule not in OUTAGE_RULES]
        incidents = [each for each in self.incidents if each.cause.rule not in OUTAGE_RULES]
        return msgspec.structs.replace(
            self, findings=(*newer.findings, *findings), incidents=(*newer.incidents, *incidents)
        )


def run_rules(
    system: System,
    problems: Sequence[CeleriacError] = (),
    rules: Iterable[DoctorRule] = RULES,
    within_s: float = READING_TIMEOUT_S,
) -> DoctorReport:
    """Evaluate rules against a plan's system. This changes nothing and raises nothing.

    Args:
        system: The plan and its app.
        problems: The errors from checking the plan and importing the app.
        rules: The rules to evaluate.
        within_s: The deadline for all readings, which are taken concurrently.
    """
    plan = system.plan
    began = time.monotonic()
    snapshot = SystemSnapshot(system, problems, within_s)
    applicable_rules = tuple(rule for rule in rules if not (plan.observing and rule.needs_plan))
    snapshot.start_readings(reading for rule in applicable_rules for reading in rule.reads)
    snapshot.mutes.start_in_background()
    findings: list[Finding] = []
    disabled: list[SkippedRule] = []
    unjudged: list[SkippedRule] = []
    for rule in applicable_rules:
        try:
            findings += [_with_defaults(plan, finding, rule) for finding in rule.judge(snapshot)]
        except RuleDisabled as reason:
            disabled.append(_skipped_rule(rule, rule.reads[0], str(reason)))
        except ReadingUnavailable as unavailable:
            unjudged.append(_skipped_rule(rule, unavailable.look, unavailable.why))
        except Exception as error:  # A broken rule must not hide the findings of the others.
            why = f"{type(error).__name__}: {first_line_of_error(error)}"
            unjudged.append(_skipped_rule(rule, "the rule itself", why))
    try:
        mutes = snapshot.mutes.result()
    except ReadingUnavailable:  # Another rule reports the outage, and nothing is hidden.
        mutes = {}
    incidents = add_evidence(snapshot, join_findings(plan, findings, mutes), within_s)
    joined = {(each.key, each.message): each for incident in incidents for each in incident.related}
    findings = [joined.get((each.key, each.message), each) for each in findings]
    ready = {}
    if any(map(may_be_backlog, incidents)):
        with suppress(ReadingUnavailable):
            ready = count_ready_calls(snapshot.queues.result())
    report = DoctorReport(
        findings=tuple(sorted(findings, key=lambda finding: finding.level != "trouble")),
        incidents=incidents,
        disabled=tuple(disabled),
        at=snapshot.now,
        ready=ready,
        unjudged=tuple(unjudged),
        judged=len(applicable_rules) - len(unjudged) - len(disabled),
        took_s=round(time.monotonic() - began, 3),
    )
    snapshot.discard()
    return report


def count_ready_calls(queues: Iterable[QueueReport]) -> dict[str, int]:
    """Return the number of calls in each queue that are waiting only for a worker."""
    return {queue.name: max(queue.ready, queue.runnable) for queue in queues}


def find_outages(system: System) -> DoctorReport:
    """Evaluate only `OUTAGE_RULES`."""
    return run_rules(system, rules=select_rules(OUTAGE_RULES))


def _with_defaults(plan: Plan, finding: Finding, rule: DoctorRule) -> Finding:
    title, impact, *_ = (paragraph.replace("`", "") for paragraph in rule.paragraphs)
    kind, name = msgspec.structs.astuple(finding.subject) if finding.subject else ("", "")
    code = finding.code or rule.code
    if finding.at:
        at = finding.at
    elif kind:
        at = f"{kind} {name}"
    else:
        at = format_url_without_secrets(plan.broker)
    # The call or the worker that a finding about a task points to can change.
    is_about_task = finding.task and (kind == "task" or finding.signal)
    place = finding.task if is_about_task else (at, name)

    workers = finding.workers
    if not workers and kind == "worker":
        workers = (name,)
    pools = [pool for pool in plan.pools if pool in (*finding.pools, *map(pool_of_worker, workers))]
    if finding.queues:
        queues = finding.queues
    elif kind == "queue":
        queues = (name,)
    else:
        served = {queue for pool in pools for queue in plan.pools[pool].queues}
        queues = tuple(sorted(served))
    if not pools:
        pools = [pool for pool, declared in plan.pools.items() if set(declared.queues) & set(queues)]

    calls = finding.calls
    if calls is None:
        if finding.task:
            calls = msgspec.convert({"task": finding.task}, CallQuery)
        elif kind in ("queue", "worker"):
            calls = msgspec.convert({kind: name}, CallQuery)
    return msgspec.structs.replace(
        finding,
        calls=calls,
        code=code,
        rule=rule.name,
        key=short_digest(code, finding.signal, place),
        level=finding.level or rule.level,
        at=at,
        title=finding.title or title.rstrip("."),
        impact=finding.impact or impact,
        queues=queues,
        workers=workers,
        pools=tuple(pools),
    )


def select_rules(named: Sequence[str]) -> tuple[DoctorRule, ...]:
    """Return the rules with the given names or codes, or all rules if none is given.

    Raises:
        CommandError: If a name or code matches no rule.
    """
    for name in named:
        if not any(name in (rule.code, rule.name) for rule in RULES):
            known = [rule.name for rule in RULES]
            close = closest_match(name, [*known, *(rule.code for rule in RULES)])
            raise CommandError(
                "UP-060",
                f'there is no rule "{name}".',
                known=known,
                fix=f'write "{close}"' if close else "see docs/reference/doctor.md",
            )
    return tuple(rule for rule in RULES if not named or {rule.code, rule.name} & set(named))


def _skipped_rule(rule: DoctorRule, look: str, why: str) -> SkippedRule:
    return SkippedRule(code=rule.code, rule=rule.name, look=look, why=why)
