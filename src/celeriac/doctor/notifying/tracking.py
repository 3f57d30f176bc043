"""Follows incidents from one check to the next, and decides when they open and end. This does no I/O."""

import secrets
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from celeriac.control.access.privacy import PrivacyRules
from celeriac.control.acting import Actor
from celeriac.doctor.detection.detector import settling_time
from celeriac.doctor.detection.recovery import FAILING
from celeriac.doctor.examination import DoctorReport
from celeriac.doctor.explaining.cards import card_of
from celeriac.doctor.incidents import Incident, change_together, speak_for_peers
from celeriac.doctor.muting import letter_group_key
from celeriac.doctor.notifying.delivery import addresses_of
from celeriac.plan.tables.tasks import Records
from celeriac.records import FailureSummary
from celeriac.records.incidents import DEAD_LETTERS, IncidentRecord, Notification
from celeriac.redaction import sanitize_line
from celeriac.runtime import System
from celeriac.units import format_count, truncate

#: How long an incident must be absent to end: normally, and if it has come back within `RECENT_S`.
QUIET_S, FLAPPING_QUIET_S = 50.0, 1800.0
#: Dead letters are new for this long, and one cause is reported again only after a pause of this length.
RECENT_S = 3600.0
#: For this long, a symptom that outlasts its cause, or a failure rate that follows dead letters, is not news.
_FOLLOW_UP_S = 300.0
_MAX_CHARS = 600
_FAILURE_KINDS = ("failures", "crashes", "task-unknown", "signature-changed", "chord-part-dead")
_HELD_UP = ("queue-late", "schedule-skipped")
_LETTERS_RULE = "letters-waiting"


class _Letters(NamedTuple):
    """The dead letters of one cause. `incident` is that of their queue, if it has more than `[alerts].letters`."""

    group: FailureSummary
    incident: Incident | None

    @property
    def is_muted(self) -> bool:
        mute = self.incident.mute if self.incident else None
        return mute is not None and mute.covers(letter_group_key(self.group))


class IncidentTracker:
    """Updates the records of incidents from the results of checks.

    Attributes:
        records: The open and the recent incidents, by id.
    """

    def __init__(self, system: System) -> None:
        self.records: dict[str, IncidentRecord] = {}
        self._plan = system.plan
        # Messages cannot be erased later, so they hide task data even if the plan shows it to viewers.
        self._privacy = PrivacyRules(
            system.with_plan(replace(system.plan, records=Records(arguments="none"))),
            Actor("", may=frozenset()),
        )
        self._earlier_keys: deque[set[str]] = deque(maxlen=2)
        self._found_at: dict[str, float] = {}

    def update(self, report: DoctorReport, groups: Sequence[FailureSummary] | None, now: float) -> None:
        """Apply one check. A problem opens an incident if one of the two previous checks found it too.

        Args:
            report: The result of the rules.
            groups: The unresolved dead letters by cause, or None if they could not be read.
            now: The time of the check.
        """
        incidents = self._privacy.visible(report.incidents)
        letters = _letters_by_cause(groups or (), incidents)
        problems = list(self._find_problems(incidents, letters, now))
        for problem in problems:
            if record := next((each for each in self._open() if _continues(each, problem)), None):
                self._extend(record, problem)
            elif any(problem.key in keys for keys in self._earlier_keys):
                self._add(problem, now)
        present = {key for problem in problems for key in problem.keys}
        self._earlier_keys.append(present)
        unchecked = {each.rule for each in (*report.unjudged, *report.disabled)}
        if groups is None:
            unchecked.add(_LETTERS_RULE)
        for record in self._open():
            if record.kind == DEAD_LETTERS:
                remains = _follow_letters(record, letters.get(record.key))
            else:
                if record.key in present:  # It may have become the symptom of another incident.
                    record.seen_at = now
                remains = record.seen_at == now
            if remains or record.rules & unchecked:
                record.quiet_since = None
            elif record.quiet_since is None:
                record.quiet_since = now
            elif now - record.quiet_since >= _required_quiet_s(record):
                record.ended_at = record.quiet_since
                record.letters_left = sum(letters[key].group.letters for key in record.keys & letters.keys())
        for record in self.records.values():
            self._add_notifications(record, now)

    def _add(self, problem: IncidentRecord, now: float) -> None:
        earlier = [each for each in self.records.values() if each.key == problem.key]
        problem.is_flapping = any((each.ended_at or 0) > now - RECENT_S for each in earlier)
        for each in earlier:
            if each.kind == DEAD_LETTERS and each.ended_at is None:  # One cause has one open alert.
                each.ended_at = each.settles_at = now
        self.records[problem.id] = problem

    def _add_notifications(self, record: IncidentRecord, now: float) -> None:
        """Announce an open incident once it is not muted, and its end to the addresses that were told of it."""
        events = {each.event for each in record.notifications}
        if record.ended_at is None and record.quiet_since is None and not (events or record.is_muted):
            record.notifications = [
                Notification(event="opened", to=name, created_at=now) for name in addresses_of(self._plan)
            ]
        elif record.ended_at is not None and events == {"opened"}:
            record.notifications += [
                Notification(event="ended", to=each.to, created_at=now) for each in record.notifications
            ]

    def _open(self) -> list[IncidentRecord]:
        return [each for each in self.records.values() if each.ended_at is None]

    def _extend(self, record: IncidentRecord, problem: IncidentRecord) -> None:
        if record.kind == DEAD_LETTERS and problem.kind != DEAD_LETTERS:
            self.records[record.id] = replace(
                problem, id=record.id, opened_at=record.opened_at, notifications=record.notifications
            )
            return
        record.keys |= problem.keys
        record.seen_at = problem.seen_at
        if record.kind == problem.kind:
            if record.key in problem.keys:
                record.cause_seen_at = problem.seen_at
            record.settles_at = problem.settles_at
            record.incident, record.is_muted = problem.incident, problem.is_muted

    def _find_problems(
        self, incidents: Sequence[Incident], letters: Mapping[str, _Letters], now: float
    ) -> Iterator[IncidentRecord]:
        """Yield a new record for each incident, and for each cause of new dead letters that no incident covers."""
        new = {
            key for key, each in letters.items() if each.group.last_died_at > self._reported_until(key, now)
        }
        found_at, self._found_at = self._found_at, {}
        for incident in _join_shared_failures([each for each in incidents if each.level == "trouble"]):
            failing = {it.task for it in (incident.cause, *incident.related) if it.kind in _FAILURE_KINDS}
            own = {key for key, each in letters.items() if each.group.task in failing}
            record = _describe_incident(incident, now)
            if incident.patience_s and not any(_continues(each, record) for each in self._open()):
                # The alert about a task's dead letters already says that it fails.
                if not any(each.key in own for each in self._open()):
                    self._found_at[incident.key] = found_at.get(incident.key, now)
                if now - self._found_at.get(incident.key, now) < incident.patience_s:
                    continue
            record.keys |= own & new
            new -= own
            yield record
        for key, each in letters.items():
            if key in new and each.incident is not None:
                yield _describe_letters(each, each.incident, now)

    def _reported_until(self, key: str, now: float) -> float:
        seen = (each.seen_at for each in self.records.values() if key in each.keys and not each.is_muted)
        return max(seen, default=now - RECENT_S)


def _join_shared_failures(incidents: Sequence[Incident]) -> Iterator[Incident]:
    """Join the tasks that have begun to fail together, so that the outage of a service is announced once."""
    groups: list[list[Incident]] = []
    for incident in incidents:
        if group := next((each for each in groups if _fail_together(each[0], incident)), None):
            group.append(incident)
        else:
            groups.append([incident])
    for first, *peers in groups:
        if not peers:
            yield first
            continue
        cause = speak_for_peers(first.cause, len(peers) + 1)
        related = (*first.related, *(it for peer in peers for it in (peer.cause, *peer.related)))
        yield replace(first, title=cause.title, cause=cause, related=related)


def _fail_together(one: Incident, other: Incident) -> bool:
    is_same_signal = one.cause.signal in FAILING and one.cause.signal == other.cause.signal
    is_muted_alike = (one.mute is None) == (other.mute is None)
    return is_same_signal and is_muted_alike and change_together(one.cause, other.cause)


def _letters_by_cause(groups: Sequence[FailureSummary], incidents: Sequence[Incident]) -> dict[str, _Letters]:
    by_queue = {
        finding.queues[0]: incident
        for incident in incidents
        for finding in (incident.cause, *incident.related)
        if finding.rule == _LETTERS_RULE
    }
    alike = defaultdict(list)
    for group in groups:
        alike[letter_group_key(group)].append(group)
    found = {}
    for key, own in alike.items():
        newest = max(own, key=lambda each: (each.queue in by_queue, each.last_died_at))
        total = replace(newest, letters=sum(each.letters for each in own))
        found[key] = _Letters(total, by_queue.get(newest.queue))
    return found


def _follow_letters(record: IncidentRecord, letters: _Letters | None) -> bool:
    """Update the mute of a record about dead letters, and return whether they still need a decision."""
    if letters is None or letters.incident is None:
        return False
    record.incident, record.is_muted = letters.incident.id, letters.is_muted
    return True


def _continues(record: IncidentRecord, problem: IncidentRecord) -> bool:
    """Return whether a problem is part of an open incident. A new cause of known symptoms usually is not."""
    if record.kind == problem.kind == DEAD_LETTERS:
        return record.key == problem.key and problem.seen_at - record.seen_at < RECENT_S
    if record.kind == problem.kind and record.key in problem.keys:
        return True
    if record.kind == DEAD_LETTERS:
        return record.key in problem.keys and problem.seen_at - record.opened_at < _FOLLOW_UP_S
    if record.kind in _HELD_UP and problem.kind == "task-stuck":  # The first message has named the call.
        return record.key in problem.keys
    return problem.key in record.keys and problem.seen_at - record.cause_seen_at < _FOLLOW_UP_S


def _required_quiet_s(record: IncidentRecord) -> float:
    # Dead letters end by an operator's decision, and not by chance.
    return FLAPPING_QUIET_S if record.is_flapping and record.kind != DEAD_LETTERS else QUIET_S


def _clean(text: str) -> str:
    return truncate(sanitize_line(text), _MAX_CHARS)


def _describe_incident(incident: Incident, now: float) -> IncidentRecord:
    cause, place = incident.cause, card_of(incident).place
    return IncidentRecord(
        id=secrets.token_hex(8),
        incident=incident.id,
        kind=cause.kind,
        key=incident.key,
        keys={each.key for each in (cause, *incident.related)},
        rules={cause.rule},
        title=_clean(incident.title),
        detail=_clean(f"at {place}, {cause.message}" if place else cause.message),
        impact=_clean(incident.impact),
        fix=_clean(cause.fix),
        opened_at=now,
        seen_at=now,
        cause_seen_at=now,
        settles_at=settling_time(cause.signal, cause.since) if cause.signal and cause.since else None,
        is_muted=incident.mute is not None,
    )


def _describe_letters(found: _Letters, incident: Incident, now: float) -> IncidentRecord:
    group = found.group
    cause = (group.exception or group.reason).removeprefix("builtins.")
    letters = format_count(group.letters, "dead letter")
    return replace(
        _describe_incident(incident, now),
        kind=DEAD_LETTERS,
        key=letter_group_key(group),
        keys={letter_group_key(group)},
        rules={_LETTERS_RULE},
        is_muted=found.is_muted,
        settles_at=None,
        title=_clean(f"{group.task or 'A message'} has new dead letters ({cause})"),
        detail=_clean(f"queue {group.queue} has {letters} with this cause"),
        impact="Their work is not done until they are replayed.",
        fix="fix the cause, then replay or discard them: celeriac dead list",
        page=f"/failures/{group.id}",
    )
