"""Joins findings into incidents: one cause with its symptoms, ranked by the work that they affect."""

import hashlib
from collections.abc import Mapping, Sequence
from typing import Self

import msgspec
from msgspec.structs import replace

from celeriac.doctor.detection.recovery import FAILING
from celeriac.doctor.explaining.error_kinds import CRASH, classify_error
from celeriac.doctor.finding import INCONCLUSIVE, Finding, Level
from celeriac.message.user_data import Error, Public, Quoting
from celeriac.plan import Plan, Pool
from celeriac.records.mutes import Mute
from celeriac.units import format_count

#: These stop or endanger all tasks.
_SERVER_FAULTS = (
    "broker-away",
    "redis-blocked",
    "redis-full",
    "redis-read-only",
    "redis-save-fails",
    "rabbitmq-alarm",
    "postgres-read-only",
)
_OUTAGES = (*_SERVER_FAULTS, "broker-refuses", "results-away", "coordination-away", "store-away")
_HANGS = ("task-stuck", "task-stalled")
_BAD_CALLS = ("signature-changed", "task-unknown")
_NO_WORKERS = ("app-import", "process-fails")
_NO_BEAT = ("beat-none", "schedule-late", "schedule-faulty")
#: The causes of a backlog.
_LOST_CAPACITY = (
    *_OUTAGES,
    *_HANGS,
    "worker-hung",
    "process-fails",
    "queue-stalled",
    "capacity",
    "throttled",
    "unfinished",
    "slower",
    "crashes",
    "failures",
    "surge",
)
_DELAYS = (
    "tasks-paused",
    *_LOST_CAPACITY,
    "queue-flooded",
    "queue-unread",
    "breaker-open",
    "tasks-blocked",
    "queue-late",
)
#: The possible causes of each kind of finding, the most likely first. A kind is a signal or the name of a rule.
_CAUSES: dict[str, tuple[str, ...]] = {
    "broker-refuses": _SERVER_FAULTS,
    "results-away": (*_SERVER_FAULTS, "broker-refuses"),
    "coordination-away": (*_SERVER_FAULTS, "broker-refuses"),
    "task-unknown": ("worker-outdated",),
    "worker-errors": _OUTAGES,
    "unfinished": ("crashes", *_HANGS),
    "surge": ("beat-twice",),
    "queue-late": (*_LOST_CAPACITY, "queue-flooded"),
    "wait": _DELAYS,
    "expiries": ("worker-clock-skew", *_DELAYS, "wait"),
    "drop": (*_NO_BEAT, *_DELAYS, "expiries", "schedule-skipped", "task-unknown", "faster"),
    "throttled": ("surge",),
    "queue-stalled": (*_OUTAGES, "capacity"),
    "capacity": (*_NO_WORKERS, "worker-hung"),
    "queue-flooded": _LOST_CAPACITY,
    "tasks-blocked": (*_HANGS, "slower", "failures", "surge"),
    "queue-unread": (*_SERVER_FAULTS, *_NO_WORKERS, "worker-hung", "nothing-runs"),
    "nothing-runs": ("app-import",),
    "queue-unwatched": _NO_WORKERS,
    "process-fails": ("app-import", "broker-away"),
    "tasks-held": ("worker-hung", "process-fails", "nothing-runs", "queue-unread"),
    "spool-waiting": _OUTAGES,
    "outbox-waiting": _OUTAGES,
    "schedule-skipped": (*_HANGS, "slower", "failures", "queue-unread"),
    "task-stuck": ("results-away", "slower"),
    "failures": (*_BAD_CALLS, "worker-clock-skew", "crashes"),
    "slower": ("memory-growing", "failures"),
    "faster": ("failures",),
    "crashes": ("memory-growing",),
    "breaker-open": ("failures",),
    "task-repeated": ("crashes", "memory-growing"),
    "worker-memory": ("memory-growing",),
    "chord-part-dead": (*_BAD_CALLS, "failures"),
    "tasks-failed": (*_BAD_CALLS, "failures", "crashes"),
    "letters-waiting": (*_BAD_CALLS, "failures", "crashes", "unfinished", "chord-part-dead", "drop"),
}
#: These can be caused by any task that uses the same workers. The others need a cause in the same task.
_SHARED_SYMPTOMS = ("queue-late", "wait", "expiries", "drop")
#: Changes of one kind that begin this close together probably have one cause.
_SAME_ONSET_S = 60.0
_HARMFUL_WAIT_S = 15.0
#: A task that occupies a smaller share of one worker's slots does not explain the delays of other tasks.
_MIN_SLOT_SHARE = 0.25


class Evidence(Quoting, frozen=True):
    """An observation that may explain an incident. `quoted_error` is a part of `text` that may contain task data."""

    source: Public[str]
    text: Public[str]
    quoted_error: Error[str] = ""

    def without_quotes(self, original: Self) -> Self:
        """Remove a hidden error from the text."""
        return msgspec.structs.replace(self, text=self.text.replace(original.quoted_error, self.quoted_error))


class Incident(msgspec.Struct, frozen=True, kw_only=True):
    """A problem with everything that follows from it.

    Attributes:
        id: What a mute applies to. It stays the same while the cause, its workers and the level do.
        key: The key of the finding that the others were joined to. It is the same for advice and for trouble.
        impact: That of the first finding that makes it trouble, or else of the cause.
        cause: It has the fix, and the task, queues, workers and pools.
        related: The symptoms, and the findings that have the same cause.
        affected: The largest count of its findings, by which incidents are ranked.
    """

    id: Public[str]
    key: Public[str]
    title: Public[str]
    impact: Public[str]
    level: Public[Level]
    cause: Finding
    related: tuple[Finding, ...] = ()
    affected: int = 0
    mute: Mute | None = None
    evidence: tuple[Evidence, ...] = ()

    @property
    def superseded(self) -> tuple[Finding, ...]:
        """The findings of rules that only repeat what the detector has found. Only their codes are shown."""
        crashing = {each.task for each in (self.cause, *self.related) if each.signal == "crashes"}
        return tuple(
            each
            for each in self.related
            if (self.cause.signal and _is_plain_backlog(each))
            or (each.rule == "task-repeated" and each.task in crashing and self.cause.quoted_error)
        )

    @property
    def symptoms(self) -> tuple[Finding, ...]:
        """The related findings to show. One finding stands for all the tasks that wait in the same queues."""
        superseded, shown = self.superseded, []
        for finding in self.related:
            alike = [
                it
                for it in self.related
                if _is_waiting(it) and _is_waiting(finding) and it.queues == finding.queues
            ]
            if len(alike) < 2 and finding not in superseded:
                shown.append(finding)
            elif alike and finding is alike[0]:
                count = len({it.task for it in alike}) - 1
                others = f"; {format_count(count, 'other task', 'waits', 'wait')} longer too" if count else ""
                shown.append(replace(finding, message=finding.message + others))
        return tuple(shown)

    @property
    def is_outage(self) -> bool:
        """Whether a store is unreachable, or refuses work."""
        return self.cause.rule in (*_OUTAGES, "records-away")

    @property
    def needs_attention(self) -> bool:
        """Whether it is trouble, and not muted."""
        return self.level == "trouble" and self.mute is None

    @property
    def patience_s(self) -> float:
        """How long it must last before the notifier announces it."""
        findings = (self.cause, *self.related)
        return min((each.patience_s for each in findings if each.level == "trouble"), default=0.0)

    @property
    def needs_review(self) -> bool:
        """Whether it is a change that may or may not be intended, and is not muted."""
        has_change = any(each.signal or each.since for each in (self.cause, *self.related))
        return has_change and self.level != "trouble" and self.mute is None


def join_findings(plan: Plan, findings: Sequence[Finding], mutes: Mapping[str, Mute]) -> tuple[Incident, ...]:
    """Return the incidents: outages first, then other trouble, advice and muted ones, each by the calls affected."""
    leaders = [_find_leader(plan, findings, position) for position in range(len(findings))]
    # One bad release or worker can change different tasks in different ways.
    roots = [position for position, leader in enumerate(leaders) if position == leader]
    places: dict[object, int] = {}
    for root in sorted(roots, key=lambda it: (findings[it].level != "trouble", findings[it].at)):
        if place := place_of(findings[root]):
            first = places.setdefault(place, root)
            if findings[first].task == findings[root].task or not _needs_own_incident(findings[root]):
                leaders[root] = first
    members: dict[int, list[Finding]] = {}
    for position, finding in enumerate(findings):
        root = position
        while leaders[root] != root:
            root = leaders[root]
        members.setdefault(root, []).extend([] if root == position else [finding])
    incidents = [_build_incident(findings[root], related, mutes) for root, related in members.items()]
    return tuple(
        sorted(
            incidents,
            key=lambda each: (
                each.mute is not None,
                each.level != "trouble",
                not each.is_outage,
                -each.affected,
            ),
        )
    )


def _is_waiting(finding: Finding) -> bool:
    return finding.signal == "wait" or (finding.signal == "drop" and finding.change.waiting == "ready")


def place_of(finding: Finding) -> object:
    """Return the release or the workers in which a change is concentrated, if any."""
    return (finding.change.release or finding.workers or None) if finding.signal and finding.task else None


def _needs_own_incident(finding: Finding) -> bool:
    """Return whether a task is failing, and not only on some workers. It then has its own error, pause and replay."""
    return finding.signal in FAILING and place_of(finding) != finding.workers


def _error_of(finding: Finding) -> str:
    return finding.quoted_error or finding.change.error


def _follows_load(finding: Finding) -> bool:
    kind = classify_error(_error_of(finding))
    return kind is not None and kind.follows_load


def _find_leader(plan: Plan, findings: Sequence[Finding], position: int) -> int:
    """Return the position of a finding's cause, or else of the first finding like it, which may be itself."""
    finding = findings[position]
    kinds = _CAUSES.get(finding.kind, ())
    causes = [
        (other.level != "trouble", kinds.index(other.kind), -other.affected, index)
        for index, other in enumerate(findings)
        if other.kind in kinds
        and not other.facts.get(INCONCLUSIVE)
        and not _is_merely_stopped(other, finding)
        and _can_explain(plan, other, finding)
    ]
    if causes:
        return min(causes)[-1]
    return min(
        (other.level != "trouble", other.at, index)
        for index, other in enumerate(findings)
        if index == position or _have_one_cause(finding, other)
    )[-1]


def _is_merely_stopped(*findings: Finding) -> bool:
    """Return whether a finding says that nothing is running, although no schedule is overdue."""
    return any(each.rule == "nothing-runs" and each.level != "trouble" for each in findings)


def _can_explain(plan: Plan, cause: Finding, symptom: Finding) -> bool:
    if cause.rule in (
        *_OUTAGES,
        *_NO_BEAT,
        "beat-twice",
        "app-import",
        "worker-outdated",
        "worker-clock-skew",
        "tasks-paused",
        "nothing-runs",
    ):
        return _is_in_reach(cause, symptom)
    if symptom.signal == "drop" and cause.task and cause.task == symptom.change.sender:
        return True
    if _is_ruled_out(cause, symptom):
        return False
    # A struggling service makes one task time out, and another only slow.
    if (cause.signal, symptom.signal) == ("failures", "slower") and cause.task != symptom.task:
        return (
            _follows_load(cause) and _begin_together(cause, symptom) and place_of(cause) == place_of(symptom)
        )
    return _shares_task_or_workers(plan, cause, symptom)


def _is_in_reach(cause: Finding, symptom: Finding) -> bool:
    """Return whether a fault outside the tasks applies to the place of a symptom."""
    if symptom.rule in _OUTAGES:
        return cause.at == symptom.at or symptom.rule == "broker-refuses"
    if cause.rule in (*_NO_BEAT, "beat-twice"):
        schedule = symptom.change.schedule
        return bool(schedule) and (cause.subject is None or cause.subject.name == schedule)
    if cause.rule == "worker-clock-skew":
        return cause.subject == symptom.subject
    if cause.rule == "worker-outdated":
        return symptom.task in cause.unknown_tasks
    if cause.rule == "tasks-paused":
        return cause.task == symptom.task if cause.task else bool({*cause.queues} & {*symptom.queues})
    return True


def _is_ruled_out(cause: Finding, symptom: Finding) -> bool:
    if symptom.signal == "drop":
        needs_no_slot = symptom.change.waiting in ("scheduled", "blocked")
        return cause.signal == "faster" or (needs_no_slot and cause.task != symptom.task)
    if cause.signal == "drop":  # Its calls have become dead letters only if they were received.
        return cause.change.example is None
    if (cause.signal, symptom.signal) == ("crashes", "failures"):
        return classify_error(_error_of(symptom)) is not CRASH and _error_of(symptom) != _error_of(cause)
    return symptom.signal == "slower" and cause.level != "trouble"


def _shares_task_or_workers(plan: Plan, cause: Finding, symptom: Finding) -> bool:
    if cause.task and symptom.task:
        # A tenant's flood has a more precise remedy than the surge that it causes.
        if cause.task == symptom.task:
            if symptom.rule != "queue-flooded" or cause.level == "trouble":
                return True
            return cause.signal in ("slower", "throttled") or (
                cause.signal == "surge" and _is_plain_backlog(symptom)
            )
        if symptom.kind not in _SHARED_SYMPTOMS and not _is_plain_backlog(symptom):
            return False
    if symptom.rule == "letters-waiting":  # They belong to several tasks, or to another one.
        return False
    return cause.at == symptom.at or _takes_its_workers(plan, cause, symptom)


def _is_plain_backlog(finding: Finding) -> bool:
    """Return whether a flood names only a task. The most frequent task fills any backlog, whatever its cause."""
    return finding.rule == "queue-flooded" and not finding.is_tenant


def _takes_its_workers(plan: Plan, cause: Finding, symptom: Finding) -> bool:
    pools = [pool for pool in plan.pools.values() if not set(pool.queues).isdisjoint(cause.queues)]
    if cause.busy_slots is not None and cause.busy_slots < _MIN_SLOT_SHARE * min(
        map(_slots_of, pools), default=1
    ):
        return False
    return not {*cause.queues, *(queue for pool in pools for queue in pool.queues)}.isdisjoint(symptom.queues)


def _slots_of(pool: Pool) -> int:
    return pool.concurrency if isinstance(pool.concurrency, int) else 1


def _have_one_cause(one: Finding, other: Finding) -> bool:
    if one.kind != other.kind:
        return False
    if one.rule == "task-stuck":
        is_together = abs((one.age_s or 0) - (other.age_s or 0)) <= _SAME_ONSET_S
        return one.level == other.level == "trouble" and is_together
    if not one.signal:
        share_pools = bool(one.pools) and one.pools == other.pools
        return share_pools and one.rule in ("queue-unread", "queue-late", "process-fails")
    return not _needs_own_incident(one) and change_together(one, other)


def change_together(one: Finding, other: Finding) -> bool:
    """Return whether two changes of one signal probably have one cause."""
    if place_of(one) or place_of(other):
        return place_of(one) == place_of(other)
    kind = classify_error(_error_of(one))
    is_alike = (
        one.change.error == other.change.error
        or (kind is not None and kind is classify_error(_error_of(other)))
        or (_follows_load(one) and _follows_load(other))
    )
    return is_alike and _begin_together(one, other)


def _begin_together(one: Finding, other: Finding) -> bool:
    return abs((one.since or 0) - (other.since or 0)) <= _SAME_ONSET_S


def speak_for_peers(finding: Finding, tasks: int) -> Finding:
    """Reword the finding of one task for all the tasks that have changed with it."""
    shared = "look for a service or a setting that these tasks share; "
    return replace(
        finding,
        title=f"{finding.title}, like {format_count(tasks - 1, 'other task')}",
        fix=finding.fix
        if place_of(finding) or finding.signal in ("wait", "surge", "drop", "expiries")
        else shared + finding.fix,
    )


def _ends_with_cause(symptom: Finding, cause: Finding) -> bool:
    """Return whether a symptom needs no action of its own."""
    if cause.rule in _OUTAGES and symptom.rule in (*_HANGS, "queue-stalled"):
        return True
    if symptom.kind == "tasks-blocked" and symptom.subject and symptom.subject.kind == "dead-letters":
        return False  # An ordered key waits until an operator replays, discards or skips its dead letter.
    is_backlog = symptom.kind in (*_SHARED_SYMPTOMS, "tasks-blocked") or _is_plain_backlog(symptom)
    return is_backlog and symptom.kind != cause.kind


def _find_culprit(cause: Finding, related: Sequence[Finding]) -> Finding:
    """Return the finding to lead with, where the usual order of causes would blame a victim."""
    if _is_plain_backlog(cause):
        # A task that has stopped starting fills the queue because it is waiting, and not because it floods it.
        return next((it for it in related if it.signal == "drop" and it.task == cause.task), cause)
    return cause


def _delays_its_new_queue(cause: Finding, related: list[Finding]) -> bool:
    """Whether a task with a new route makes others wait. Unlike a burst, that does not end by itself."""
    waits = (each.change.now or 0 for each in related if each.signal == "wait" and each.task != cause.task)
    return bool(cause.change.former_queues) and max(waits, default=0) >= _HARMFUL_WAIT_S


def short_digest(*identity: object) -> str:
    """Return eight hexadecimal digits that are the same in every process and release."""
    return hashlib.sha256(ascii(identity).encode()).hexdigest()[:8]


def _build_incident(cause: Finding, related: list[Finding], mutes: Mapping[str, Mute]) -> Incident:
    if _delays_its_new_queue(cause, related):
        cause = replace(cause, level="trouble")
    findings = [cause, *related]
    has_trouble = any(each.level == "trouble" for each in findings)
    level: Level = "trouble" if has_trouble else "advice"
    workers = None
    if place_of(cause) and cause.workers:
        workers = ", ".join(cause.workers)
    incident_id = short_digest(cause.code, cause.kind, cause.task or cause.at, workers, level)

    cause = _find_culprit(cause, related)
    related = [each for each in findings if each is not cause]
    peers = [each for each in findings if each.task and each.signal and each.signal == cause.signal]
    if len(peers) > 1:
        tasks = {each.task for each in peers}
        largest = max(
            peers,
            key=lambda each: (
                each.level == "trouble",
                each.change.sender not in tasks,
                each.change.cpus,
                each.affected,
            ),
        )
        cause = speak_for_peers(largest, len(peers))
        related = [each for each in findings if each is not largest]

    title = cause.title or cause.at
    # Findings of different kinds count the same calls.
    kinds = {each.kind for each in findings}
    affected_by_kind = [sum(each.affected for each in findings if each.kind == kind) for kind in kinds]
    symptoms = sorted(related, key=lambda each: (each.level != "trouble", -each.affected))
    for index, symptom in enumerate(symptoms):
        if _ends_with_cause(symptom, cause):
            # The usual fix of a backlog, more capacity, does not help and can make the cause worse.
            redirected = f"resolve the cause first ({title})"
            symptoms[index] = replace(symptom, fix=redirected, commands=(), remedies=())
    return Incident(
        id=incident_id,
        key=findings[0].key,
        title=title,
        impact=next(each.impact for each in (cause, *related) if each.level == level),
        level=level,
        cause=cause,
        related=tuple(symptoms),
        affected=max(affected_by_kind),
        mute=_covering_mute(mutes.get(incident_id), findings),
    )


def _covering_mute(mute: Mute | None, findings: Sequence[Finding]) -> Mute | None:
    """Return a mute, unless its incident has gained trouble that the operator has not seen."""
    if mute is None:
        return None
    return mute if all(mute.covers(each.key) for each in findings if each.level == "trouble") else None
