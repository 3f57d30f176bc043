"""The change detector, a pure function of the recorded activity.

For each task and signal, it finds the moment that best divides the series into a baseline and a present. It reports
the difference if that is large, significant, lasting and not over. The same division, applied to workers or queues
sorted by their values, shows where the change is concentrated.

A busy pool falls behind after a change that is too small to report by itself. So when waits grow, the detector also
looks for what has changed in the number of workers, the number of calls and their run time.
"""

import math
import statistics
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby, pairwise
from operator import attrgetter
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from celeriac.control.fleet.worker_queries import pool_of_worker
from celeriac.doctor.detection.metrics import (
    DROP,
    FAILURES,
    LEADS,
    LOAD_FACTORS,
    LOSSES,
    MIN_CAUSE_SCORE,
    MIN_SCORE,
    SENDS,
    SIGNALS,
    SLOW_TAIL,
    SLOWER,
    SURGE,
    Sample,
    Signal,
    SignalName,
)
from celeriac.plan.tables.observing import MIN_FAILURES
from celeriac.records.activity import COARSE, FINE, Activity, ActivityRow, group_by

#: A shorter disturbance is a blip, such as a restart.
MIN_DURATION_S = 30
#: Without newer observations, a change counts as current for this long.
_CURRENT_S = 300
#: After this long, a new volume of calls is the normal one.
_VOLUME_SETTLES_S = 1800
#: Fewer minutes of records do not show whether a rise in a task's calls is unusual.
_MIN_VOLUME_HISTORY_S = 1800
#: Events reach the records with a delay, so the newest counts are incomplete.
_DELAY_S = 5
#: An earlier incident makes a baseline look irregular. It must not hide the next one.
_MAX_DISPERSION = 8.0
_MIN_FAILURES_WITHOUT_BASELINE = 20
#: A rare task has changed after this many successes in a row, followed by as many permanent failures.
_MIN_STREAK = 4
#: Four standard deviations. With less, a change that affects only some calls would seem to come and go.
_RECOVERY_SCORE = 16.0
#: Fewer intervals do not show whether a rate is usual.
_MIN_RATE_INTERVALS = 3
#: Fewer attempts say nothing about a release.
_MIN_RELEASE_ATTEMPTS = 5
#: Waits begin to grow about this long after their cause, which is compared with the period before that.
_BACKLOG_LAG_S, _BACKLOG_BASELINE_S = 30, 600
#: During a backlog, a worker that is silent for this long has left, or is busy with long tasks.
_SILENT_WORKER_S = 45
_FAILURE_WINDOW_S = 600


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """A lasting change in one signal of one task.

    Attributes:
        since: When it began, in epoch seconds.
        before, after: A share of the attempts, a time in seconds, calls per second or workers. `before` is None if
            the task has been like this for as long as it was recorded.
        recent: The activity since it began.
        affected: An estimate of the number of calls that it has affected.
        queues: The queues on which it occurs.
        workers: The workers on which it is concentrated, if there are others without it. `before` is then the value
            on those others.
        has_new_workers: Whether those workers joined the others when it began.
        release: The release that has had it from its first calls, if no earlier release has it.
        history_s: How much recorded time precedes it.
        is_tail: Whether only some calls are slower. The times are then arithmetic means.
        steady_s: For how long the task had been sent continually, from the first activity until the change, or 0.
        backlog_queues: If it is reported only because of a backlog, the queues that would have it.
        silent_workers: For a loss of capacity, the workers that no longer start tasks.
        is_threshold: Whether it exceeds `[alerts].failures`, instead of differing from the past.
        is_lead: Whether it is too small to report without other evidence of harm.
        is_over: Whether only its end is worth reporting.
    """

    signal: SignalName
    task: str
    since: int
    before: float | None
    after: float
    recent: Activity
    affected: int
    queues: tuple[str, ...]
    workers: tuple[str, ...] = ()
    has_new_workers: bool = False
    release: str | None = None
    history_s: float = 0.0
    is_tail: bool = False
    steady_s: float = 0.0
    backlog_queues: tuple[str, ...] = ()
    silent_workers: tuple[str, ...] = ()
    is_threshold: bool = False
    is_lead: bool = False
    is_over: bool = False

    @property
    def is_permanent(self) -> bool:
        """For failures, whether they are mostly final. If only those have risen, the task's retries are routine."""
        recent = self.recent
        if self.is_threshold:
            return True
        return recent.retried <= recent.failed or self.after * recent.attempts <= 1.5 * recent.failed


class _Point(NamedTuple):
    at: int
    sample: Sample


class _Split(NamedTuple):
    position: int
    before: Sample
    after: Sample


class _Shift(NamedTuple):
    since: int
    before: Sample
    after: Sample


def detect_changes(rows: Sequence[ActivityRow], now: float, *, with_leads: bool = False) -> list[Change]:
    """Return the current changes in the rows of `ActivityStore.everything`, those that affect the most calls first."""
    tasks = group_by((row for row in rows if not row.worker), attrgetter("task"))
    workers = group_by((row for row in rows if not row.task), attrgetter("worker"))
    pairs = group_by((row for row in rows if row.task and row.worker), attrgetter("task"))
    timeline = _timeline([row for row in rows if not row.worker], now)
    signals = (*SIGNALS, *LEADS) if with_leads else SIGNALS

    changes: dict[tuple[str, SignalName], Change] = {}
    for task, own in tasks.items():
        totals = _totals_by_time(own)
        for signal in signals:
            change = _find_change(signal, own, totals, timeline, now)
            if change and signal.name in ("drop", "wait", "slower", "faster"):
                change = _with_steadiness(change, totals, timeline)
            change = _with_workers(signal, change, pairs.get(task, []), workers, now)
            if change is None:
                continue
            if signal is FAILURES and _is_only_polling(change):
                continue
            known = changes.get((task, signal.name))
            if known is None or (signal is SENDS and known.before is None):
                is_lead = change.is_lead or signal in LEADS
                changes[task, signal.name] = replace(change, is_lead=is_lead)

    for wait in _worst_wait_by_queues(changes.values()):
        for cause in _explain_backlog(wait, rows, timeline, now):
            known = changes.get((cause.task, cause.signal))
            if known is None or known.before is None or known.is_lead:
                changes[cause.task, cause.signal] = replace(
                    cause, backlog_queues=wait.queues, is_lead=wait.is_lead, steady_s=wait.steady_s
                )
    recorded_from = min(timeline, default=now)
    found = (
        replace(change, history_s=change.since - recorded_from)
        for change in changes.values()
        if with_leads or not change.is_lead
    )
    return sorted(found, key=lambda change: (-change.affected, change.task))


def _with_workers(
    signal: Signal,
    change: Change | None,
    pairs: Sequence[ActivityRow],
    workers: Mapping[str, list[ActivityRow]],
    now: float,
) -> Change | None:
    """Add the workers on which a change is concentrated. Failures and slowness may show only on one worker."""
    is_share = signal.kind == "share" and signal.name not in ("crashes", "unfinished")
    may_concentrate = signal in (FAILURES, SLOWER) or (is_share and change is not None)
    if not may_concentrate:
        return change
    change = _concentrate(signal, change, pairs, workers, now) or change
    if change is None:
        return None
    return replace(change, has_new_workers=_has_new_workers(change, workers))


def _worst_wait_by_queues(changes: Iterable[Change]) -> list[Change]:
    """Return one longer wait for each set of queues: not a lead if possible, and with the most affected calls."""
    waits = [each for each in changes if each.signal == "wait" and each.queues]
    waits.sort(key=lambda each: (not each.is_lead, each.affected))
    return list({each.queues: each for each in waits}.values())


def _is_only_polling(change: Change) -> bool:
    """Return whether a task's apparent failures are retries without an exception."""
    return change.before is None and not (change.recent.error or change.recent.failed)


def find_failing_tasks(rows: Sequence[ActivityRow], now: float, percent: int) -> Iterator[Change]:
    """Yield the tasks of which more than a percentage of calls failed permanently in the last ten minutes.

    This needs no past. A change `is_over` once the task's latest successes are too many to be chance.
    """
    recent = (row for row in rows if not row.worker and row.at >= now - _FAILURE_WINDOW_S)
    for own in group_by(recent, attrgetter("task")).values():
        points = _series(LOSSES, _totals_by_time(own), {})
        ended = _total(own)
        share = ended.failed / max(ended.failed + ended.succeeded, 1)
        if ended.failed < MIN_FAILURES or share <= percent / 100:
            continue
        failing = [at for at, sample in points if sample.total]
        during = Sample.pooled(sample for at, sample in points if failing[0] <= at <= failing[-1])
        successes = sum(sample.size for at, sample in points if at > failing[-1])
        yield replace(
            _describe(LOSSES, _Shift(failing[0], Sample(), during), own),
            after=share,
            affected=ended.failed,
            release=None,
            is_threshold=True,
            is_over=successes * during.mean >= MIN_FAILURES,
        )


def settling_time(signal: str | None, since: float) -> float:
    """Return the time from which a change may go unreported although it lasts, because it has become the baseline."""
    oldest_baseline_s = COARSE.interval_s * COARSE.intervals - _CURRENT_S
    return since + (_VOLUME_SETTLES_S if signal in (SURGE.name, DROP.name) else oldest_baseline_s)


def _find_change(
    signal: Signal,
    rows: Sequence[ActivityRow],
    totals: Mapping[int, Activity],
    timeline: Mapping[int, int],
    now: float,
) -> Change | None:
    points = _series(signal, totals, timeline)
    shift = _find_shift(signal, points, now)
    if shift is None and signal is FAILURES:
        shift = _find_early_failures(totals, min(timeline, default=0), now)
    elif shift is None and signal is SENDS:
        shift = _find_larger_bursts(points, now)
    elif shift is not None and signal is SURGE:
        return _confirm_surge(shift, rows, _series(SENDS, totals, timeline))
    return _describe(signal, shift, rows) if shift else None


def _confirm_surge(shift: _Shift, rows: Sequence[ActivityRow], sends: Sequence[_Point]) -> Change | None:
    """Judge a rise in a task's traffic by its sends, because workers that catch up also end more calls."""
    baseline = [sample for at, sample in sends if at < shift.since]
    present = [point for point in sends if point.at >= shift.since]
    after = Sample.pooled(point.sample for point in present)
    if not SURGE.is_large(shift.before, after) or _has_precedent(baseline, after):
        return None
    shift = shift._replace(after=after)
    change = _describe(SURGE, shift, rows)
    busy = [at for at, sample in present if _resembles_present(shift, sample)]
    is_burst = busy[-1] - busy[0] < MIN_DURATION_S
    may_be_usual = Sample.pooled(baseline).size < _MIN_VOLUME_HISTORY_S
    if is_burst or may_be_usual:  # These are worth reporting only if they do harm.
        return replace(change, is_lead=True, backlog_queues=change.queues)
    return change


def _has_precedent(baseline: Sequence[Sample], surge: Sample) -> bool:
    """Return whether an earlier period of the same length had at least half as many calls."""
    window: deque[Sample] = deque()
    for sample in baseline:
        window.append(sample)
        while sum(each.size for each in window) - window[0].size >= surge.size:
            window.popleft()
        if sum(each.total for each in window) >= surge.total / 2:
            return True
    return False


def _find_larger_bursts(sends: Sequence[_Point], now: float) -> _Shift | None:
    """Judge a sender that pauses between bursts. Each finished burst and the pause before it are one observation."""
    runs = [list(run) for _, run in groupby(sends, key=lambda point: bool(point.sample.total))]
    cycles = [
        _Point(burst[0].at, Sample.pooled(point.sample for point in (*pause, *burst)))
        for pause, burst in pairwise([[], *runs[:-1]])
        if burst[0].sample.total
    ]
    samples = [cycle.sample for cycle in cycles]
    if samples[1:]:  # The records may begin anywhere in the first pause.
        samples[0] = samples[0]._replace(size=max(samples[0].size, samples[1].size))
    for position, before, after in _splits(SENDS, samples, MIN_CAUSE_SCORE)[:1]:
        shift, last = _Shift(cycles[position].at, before, after), cycles[-1]
        if _resembles_present(shift, last.sample) and now - last.at < 2 * last.sample.size + MIN_DURATION_S:
            return shift
    return None


def _total(rows: Iterable[ActivityRow]) -> Activity:
    return Activity.total(row.activity for row in rows)


def _totals_by_time(rows: Iterable[ActivityRow]) -> dict[int, Activity]:
    return {at: _total(group) for at, group in sorted(group_by(rows, attrgetter("at")).items())}


def _timeline(rows: Sequence[ActivityRow], now: float) -> dict[int, int]:
    """Return the start and the length of each finished interval since the first activity."""
    last_coarse = max((row.at for row in rows if row.interval_s == COARSE.interval_s), default=-1)
    at, timeline = min((row.at for row in rows), default=int(now)), {}
    while at + (length_s := (COARSE if at <= last_coarse else FINE).interval_s) <= now - _DELAY_S:
        timeline[at] = length_s
        at += length_s
    return timeline


def _series(signal: Signal, totals: Mapping[int, Activity], timeline: Mapping[int, int]) -> list[_Point]:
    if signal.kind == "rate":
        nothing, start = Activity(), min(totals) if signal is DROP else 0
        return [
            _Point(at, signal.measure(totals.get(at, nothing), length_s))
            for at, length_s in timeline.items()
            if at >= start
        ]
    return [_Point(at, sample) for at, each in totals.items() if (sample := signal.measure(each, 0)).size]


def _splits(signal: Signal, samples: Sequence[Sample], min_score: float = MIN_SCORE) -> list[_Split]:
    """Return the divisions of the samples whose second part is significantly worse, the clearest first."""
    whole = after = Sample.pooled(samples)
    found = []
    for position, sample in enumerate(samples[:-1] if whole.total else (), 1):
        after = after.without(sample)
        if signal.score(before := whole.without(after), after) >= min_score:
            found.append(_Split(position, before, after))
    return sorted(found, key=lambda split: -signal.contrast(split.before, split.after))


def _find_shift(signal: Signal, points: Sequence[_Point], now: float) -> _Shift | None:
    samples, recovered_at = [point.sample for point in points], 0
    for position, before, after in _splits(signal, samples):
        shift, present = _Shift(points[position].at, before, after), points[position:]
        if shift.since <= recovered_at:
            continue
        if recovered_at := _last_recovery(signal, shift, present):
            continue
        if signal.kind == "rate" and now - shift.since > _VOLUME_SETTLES_S:
            return None
        # In the first moments of the records, the senders are still starting. Later, those moments are one interval.
        if signal.kind == "rate" and position < _MIN_RATE_INTERVALS:
            break
        if signal is DROP and not _is_steady(samples[:position], 3 * after.mean):
            return None
        # A task that is faster than during a short slow spell has only warmed up or recovered.
        if signal.name == "faster" and position < max(len(present) / 2, 6):
            return None
        is_clear = signal.score(before, after) >= MIN_SCORE * _dispersion(signal, samples[:position])
        if is_clear and _is_lasting(signal, shift, present, now):
            # Either interval next to the onset may contain it, so the reported values leave them out.
            settled = before.without(samples[position - 1]), after.without(samples[position])
            return _Shift(shift.since, *settled) if signal.score(*settled) else shift
        break
    return _find_bad_start(signal, points, now)


def _find_bad_start(signal: Signal, points: Sequence[_Point], now: float) -> _Shift | None:
    """Judge a series that has no baseline, because it has been failing or busy from its first interval."""
    rest = Sample.pooled(point.sample for point in points[1:])
    if signal is FAILURES:
        is_bad = _always_fails(rest)
    else:
        is_bad = signal is SURGE and rest.size < _VOLUME_SETTLES_S and signal.is_large(Sample(), rest)
    shift = _Shift(points[0].at, Sample(), rest) if is_bad else None
    return shift if shift and _is_lasting(signal, shift, points, now) else None


def _always_fails(attempts: Sample) -> bool:
    return attempts.total >= _MIN_FAILURES_WITHOUT_BASELINE and attempts.mean >= 0.95


def _find_early_failures(totals: Mapping[int, Activity], recorded_from: int, now: float) -> _Shift | None:
    """Judge a task that is too new or too rare to have a significant baseline."""
    points = _series(FAILURES, totals, {})
    first = next((position for position, point in enumerate(points) if point.sample.total), None)
    if first is None:
        return None
    before, after = (Sample.pooled(it.sample for it in part) for part in (points[:first], points[first:]))
    lost = sum(each.failed for each in totals.values())
    is_new = min(totals) >= recorded_from + COARSE.interval_s and now - min(totals) < _VOLUME_SETTLES_S
    if min(before.size, lost) >= _MIN_STREAK and after.mean == 1:
        shift = _Shift(points[first].at, before, after)
    elif is_new and (
        lost >= max(2 * _MIN_STREAK, 0.1 * after.size)
        or after.total >= max(_MIN_FAILURES_WITHOUT_BASELINE, after.size / 2)
    ):
        shift = _Shift(points[first].at, Sample(), after)
    else:
        return None
    return shift if _is_lasting(FAILURES, shift, points[first:], now) else None


def _dispersion(signal: Signal, baseline: Sequence[Sample]) -> float:
    """Return how much more the counts of the baseline vary than independent events would."""
    # The last interval may contain the beginning of the change.
    settled = baseline[:-1]
    mean = Sample.pooled(settled).mean
    variance = mean * {"share": 1 - mean, "mean": mean}.get(signal.kind, 1)
    if signal.kind == "time" or not variance:
        return 1.0
    spread = sum(each.size * (each.mean - mean) ** 2 for each in settled) / variance / len(settled)
    return min(max(spread, 1.0), math.inf if signal.kind == "mean" else _MAX_DISPERSION)


def _is_steady(baseline: Sequence[Sample], lull_rate: float = 0.0) -> bool:
    """Return whether calls arrived throughout a baseline, and not in batches with lulls between them."""
    return sum(each.size for each in baseline if each.mean <= lull_rate) <= 0.1 * Sample.pooled(baseline).size


def _with_steadiness(
    change: Change, totals: Mapping[int, Activity], timeline: Mapping[int, int]
) -> Change | None:
    """Add how the task was sent before a change. Return None for a drop that is only the end of a batch."""
    sends = [point for point in _series(SENDS, totals, timeline) if point.at < change.since]
    first_at = min(totals)
    # The last calls to start were sent some time earlier, and the sends after them are not known.
    if change.signal == "drop":
        sends = [point for point in sends if point.sample.total or point.at < change.since - _BACKLOG_LAG_S]
    if change.signal == "drop" and not _is_steady([sample for at, sample in sends if at >= first_at]):
        return None
    is_steady = _is_steady([point.sample for point in sends[1:]])
    return replace(change, steady_s=sum(point.sample.size for point in sends) if is_steady else 0.0)


def _resembles_present(shift: _Shift, sample: Sample) -> bool:
    return (sample.mean - shift.before.mean) / (shift.after.mean - shift.before.mean) >= 1 / 3


def _stretches(signal: Signal, shift: _Shift, points: Sequence[_Point], span_s: int) -> Iterator[_Point]:
    """Pool the points, newest first, into stretches that have enough observations to be judged by themselves."""
    enough = 8 / shift.after.mean if signal.kind == "share" else 5
    pooled, newest_at = Sample(), 0
    for point in reversed(points):
        pooled, newest_at = Sample.pooled((pooled, point.sample)), newest_at or point.at
        if pooled.size >= enough and newest_at - point.at >= span_s:
            yield _Point(point.at, pooled)
            pooled, newest_at = Sample(), 0


def _last_recovery(signal: Signal, shift: _Shift, points: Sequence[_Point]) -> int:
    """Return the start of the last two minutes in which the signal was back to normal, or 0."""
    return next(
        (
            at
            for at, sample in _stretches(signal, shift, points, 120)
            if not _resembles_present(shift, sample)
        ),
        0,
    )


def _is_lasting(signal: Signal, shift: _Shift, points: Sequence[_Point], now: float) -> bool:
    """Return whether a shift has lasted for several intervals, and still shows in the latest ones."""
    bad = [point.at for point in points if _resembles_present(shift, point.sample)]
    if len(bad) < 3 or bad[-1] - bad[0] < MIN_DURATION_S:
        return False
    if signal.kind == "rate" and len(bad) < 0.6 * len(points):
        return False
    # A few outliers decide a mean.
    if signal is SLOW_TAIL and len(bad) < max(5, 0.6 * len(points)):
        return False
    if signal.kind == "share" and _has_recovered(signal, points, bad[-1]):
        return False
    usual_gap_s = (points[-1].at - points[0].at) / len(points)
    latest = next(_stretches(signal, shift, points, 20), points[-1])
    return now - points[-1].at <= max(_CURRENT_S, 2 * usual_gap_s) and _resembles_present(
        shift, latest.sample
    )


def _has_recovered(signal: Signal, points: Sequence[_Point], last_bad_at: int) -> bool:
    """Return whether the newest attempts are clearly better. After nothing but failures, a few successes show that."""
    during = Sample.pooled(sample for at, sample in points if at <= last_bad_at)
    since = Sample.pooled(sample for at, sample in points if at > last_bad_at)
    return points[-1].at - last_bad_at >= MIN_DURATION_S and signal.contrast(during, since) >= _RECOVERY_SCORE


def _describe(signal: Signal, shift: _Shift, rows: Sequence[ActivityRow]) -> Change:
    present = [row for row in rows if row.at >= shift.since]
    recent = _total(present)
    if signal.name == "failures":
        affected: float = _total(row for row in rows if row.at + row.interval_s >= shift.since).first_failures
    else:
        affected = shift.after.size * (
            1 if signal.kind in ("time", "mean") else abs(shift.after.mean - shift.before.mean)
        )
    queues = group_by(rows if signal is DROP else present, attrgetter("queue"))
    worst = _worst_groups(signal, queues) if signal.kind != "rate" else None
    return Change(
        signal=signal.name,
        task=rows[0].task,
        since=shift.since,
        before=signal.value(shift.before) if shift.before.size else None,
        after=signal.value(shift.after),
        recent=recent,
        affected=round(affected),
        queues=tuple(sorted(filter(None, worst[0] if worst else queues))),
        release=_new_release(signal, shift, rows),
        is_tail=signal.kind == "mean" and SLOWER.value(SLOWER.measure(recent, 0)) < 0.7 * shift.after.mean,
    )


def _worst_groups(signal: Signal, groups: Mapping[str, list[ActivityRow]]) -> tuple[list[str], _Split] | None:
    """Return the groups that are significantly worse than all the others."""
    samples = {name: signal.measure(_total(rows), 0) for name, rows in groups.items()}
    names = sorted((name for name in samples if samples[name].size), key=lambda name: samples[name].mean)
    ordered = [samples[name] for name in names]
    splits = _splits(signal, ordered) or (_split_off_broken(ordered) if signal is FAILURES else [])
    return (names[splits[0].position :], splits[0]) if splits else None


def _split_off_broken(samples: Sequence[Sample]) -> list[_Split]:
    """Separate the groups that always fail from the healthy ones, even if those have had few attempts.

    A worker that fails at once is always free, so it can take nearly all the calls.
    """
    healthy = [sample for sample in samples if not sample.total]
    before, after = Sample.pooled(healthy), Sample.pooled(samples[len(healthy) :])
    is_clear = healthy and _always_fails(after) and FAILURES.contrast(before, after) >= MIN_SCORE
    return [_Split(len(healthy), before, after)] if is_clear else []


def _new_release(signal: Signal, shift: _Shift, rows: Sequence[ActivityRow]) -> str | None:
    """Return the oldest release that has the shift, if it began with that release's first calls."""
    if signal.kind == "rate" or signal.name == "wait":  # Senders and restarts cause these too.
        return None
    releases = group_by((row for row in rows if row.release), attrgetter("release"))
    first_seen = {name: min(row.at for row in own) for name, own in releases.items()}
    for position, name in enumerate(sorted(first_seen, key=first_seen.__getitem__)):
        own = releases[name]
        after = signal.measure(_total(row for row in own if row.at >= shift.since), 0)
        if after.size < _MIN_RELEASE_ATTEMPTS or not _resembles_present(shift, after):
            continue
        before = signal.measure(_total(row for row in own if row.at < shift.since - FINE.interval_s), 0)
        was_healthy = before.size >= _MIN_RELEASE_ATTEMPTS and not _resembles_present(shift, before)
        is_new = position > 0 and abs(shift.since - first_seen[name]) <= COARSE.interval_s
        return name if is_new and not was_healthy else None
    return None


def _concentrate(
    signal: Signal,
    change: Change | None,
    pairs: Sequence[ActivityRow],
    workers: Mapping[str, list[ActivityRow]],
    now: float,
) -> Change | None:
    """Compare the workers of a task with each other. One bad worker among many hardly shows in the task's totals."""
    start = change.since if change else now - 120
    for rows in group_by(pairs, attrgetter("queue")).values():
        by_worker = group_by((row for row in rows if row.at >= start), attrgetter("worker"))
        # A worker that has been replaced says nothing about the present.
        active = {name: own for name, own in by_worker.items() if max(row.at for row in own) >= now - 90}
        if (worst := _worst_groups(signal, active)) is None:
            continue
        names, split = worst
        own = [row for row in rows if row.worker in names]
        points = _series(signal, _totals_by_time(own), {})
        shift = _Shift(0, split.before, split.after)
        if change is not None:
            return replace(
                change,
                workers=tuple(sorted(names)),
                before=signal.value(split.before),
                after=signal.value(split.after),
            )
        history = _totals_by_time(row for name in names for row in workers.get(name, ()))
        onset = _find_shift(signal, _series(signal, history, {}), now)
        # A worker that fails everything, beside others that succeed, is not having a blip.
        is_broken = signal is FAILURES and _always_fails(split.after)
        # Some workers have always been slower than others.
        may_be_new = onset or signal is FAILURES
        if is_broken or (may_be_new and _is_lasting(signal, shift, points, now)):
            if onset:
                since = onset.since
            else:
                resembling = (at for at, sample in points if _resembles_present(shift, sample))
                since = next(resembling)
            described = _describe(signal, shift._replace(since=since), own)
            return replace(described, workers=tuple(sorted(names)))
    return None


def _has_new_workers(change: Change, workers: Mapping[str, list[ActivityRow]]) -> bool:
    def ran_before(name: str) -> bool:
        return any(row.at < change.since - MIN_DURATION_S for row in workers.get(name, ()))

    return bool(change.workers) and not any(map(ran_before, change.workers)) and any(map(ran_before, workers))


def _explain_backlog(
    wait: Change, rows: Sequence[ActivityRow], timeline: Mapping[int, int], now: float
) -> Iterator[Change]:
    """Yield the loss of workers, and the largest rise in load that came with longer waits."""
    pairs = [row for row in rows if row.task and row.worker]
    serving = {row.worker for row in pairs if row.queue in wait.queues}
    queues = {*wait.queues, *(row.queue for row in pairs if row.worker in serving)}
    pools = set(map(pool_of_worker, serving))
    onset = wait.since - _BACKLOG_LAG_S
    baseline_from = onset - _BACKLOG_BASELINE_S
    period = {at: length_s for at, length_s in timeline.items() if at >= baseline_from}
    rows = [row for row in rows if row.at >= baseline_from]
    worker_rows = [row for row in rows if not row.task and pool_of_worker(row.worker) in pools]
    task_rows = [row for row in rows if not row.worker and row.queue in queues]
    workers = group_by(worker_rows, attrgetter("worker"))
    tasks = group_by(task_rows, attrgetter("task"))

    baseline = [at for at in period if at < onset]
    if lost := _lost_capacity(wait, workers, baseline, now):
        yield lost

    # Later calls are still in the queue, so their sends are not known yet.
    known_until = max((row.at for row in tasks.get(wait.task, ()) if row.activity.sent), default=0)
    period = {at: length_s for at, length_s in period.items() if at < max(known_until, wait.since)}
    rises = [rise for own in tasks.values() for rise in _load_rises(own, period, wait.since)]
    if not rises:
        return

    def added_run_s(rise: Change) -> float:
        return rise.recent.run_s * (1 - (rise.before or 0) / rise.after)

    largest = max(rises, key=added_run_s)
    all_run_s = sum(row.activity.run_s for row in task_rows if row.at >= onset)
    if added_run_s(largest) >= 0.2 * all_run_s:
        yield largest


def _lost_capacity(
    wait: Change, workers: Mapping[str, list[ActivityRow]], baseline: Sequence[int], now: float
) -> Change | None:
    """Compare the number of workers, and not their names, which a deploy changes."""
    spans = {
        name: (min(row.at for row in own), max(row.at + row.interval_s for row in own))
        for name, own in workers.items()
    }
    usual = statistics.median_low(
        [sum(first <= at < last for first, last in spans.values()) for at in baseline] or [0]
    )
    silent = sorted((last, name) for name, (_, last) in spans.items() if last < now - _SILENT_WORKER_S)
    remaining = len(spans) - len(silent)
    if not 0 < remaining <= 0.8 * usual:
        return None
    lost = silent[remaining - usual :]
    return replace(
        wait,
        signal="capacity",
        since=lost[0][0],
        before=usual,
        after=remaining,
        silent_workers=tuple(sorted(name for _, name in lost)),
    )


def _load_rises(
    rows: Sequence[ActivityRow], timeline: Mapping[int, int], backlog_at: int
) -> Iterator[Change]:
    """Yield the rises in one task's calls and run time that began at about the time of a backlog."""
    totals = _totals_by_time(rows)
    for signal in LOAD_FACTORS:
        points = _series(signal, totals, timeline)
        samples = [point.sample for point in points]
        for position, before, after in _splits(signal, samples, MIN_CAUSE_SCORE):
            if abs(points[position].at - backlog_at) > 3 * _BACKLOG_LAG_S:
                continue
            if signal.score(before, after) >= MIN_CAUSE_SCORE * _dispersion(signal, samples[:position]):
                yield _describe(signal, _Shift(points[position].at, before, after), rows)
            break
