"""Runs the detector on the records, and looks up the runs that explain its changes."""

import math
import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from celeriac.control.fleet.deaths import find_usual_cause
from celeriac.control.history import History
from celeriac.doctor.detection.affected_calls import (
    MIN_CALLS,
    Call,
    Trait,
    find_changed_result,
    find_duplicates,
    find_shared_key,
    find_trait,
    parse_call,
)
from celeriac.doctor.detection.detector import Change, detect_changes, find_failing_tasks
from celeriac.doctor.detection.recovery import FAILING, Recovery, find_recovery, is_failure
from celeriac.doctor.explaining.error_kinds import classify_error, most_common_error
from celeriac.doctor.explaining.unfinished_calls import BLOCKED, Fate, find_fate
from celeriac.doctor.finding import RuleDisabled
from celeriac.doctor.readings.backlogs import Blocker
from celeriac.plan import Plan
from celeriac.records import RunFilter, RunRecord
from celeriac.records.activity import FINE, ActivityRow, ActivityStore
from celeriac.records.database import has_current_schema
from celeriac.records.runs import RunStore
from celeriac.records.stats import PERIODS, StatsPeriod, StatsStore

#: A running recorder stores the queue depths several times in this period.
_RECORDER_PERIOD = StatsPeriod(60, 3)
_MAX_LOOKUPS, _SAMPLE_SIZE, _MAX_LINEAGES = 5, 200, 10
#: This many calls with the same fate explain a change of any size.
_ENOUGH_CALLS = 20
#: The uncertainty of an onset.
_SETTLING_S = 30
#: From this share of failed attempts, retries are trouble.
HARMFUL_RETRIES = 0.25
#: How long a rolling deploy may take to reach the last sender.
_DEPLOY_S = 600
#: A task that has paused this recently is sent in batches.
_STEADY_S = 3600
_MAX_ANCESTORS, _MIN_LOOP_ROUNDS = 15, 5


class ExplainedChange(NamedTuple):
    """A change with evidence from the history.

    Attributes:
        error: The most common recent error of a failing task. It may quote an argument.
        sender: The task that sends the calls of a surge, or that sent them before a drop.
        is_loop: Whether those calls descend from earlier calls of the same task.
        is_isolated: Whether a task has stopped while others continue, and without a deploy that may have retired it.
        trait: What the affected calls have in common.
        example: The id of an affected call.
        same_key_as: The id of a call whose key sets the affected calls apart.
        blocker: The oldest running call on its queues, if long calls hold every slot.
        failures_by_worker: The failed attempts since it began, within the last five minutes.
        spared_workers: The live workers of its queues that have had none of those failures.
        rate_limit: Celery's `rate_limit` on its workers, if the task is running at that rate.
        former_queues: The queues that the task has left.
        lifetimes_s: The typical time from sending to expiry, before the change and now.
        fate: What has become of the calls that did not run to an end.
        is_total: Whether every other task has stopped too.
        schedule: The schedule that sends the task.
        has_daily_lull: Whether the task has also paused at some time of the last day.
        crash_cause: How the processes of its crashed attempts have most often ended.
        recovery: The successes that show that its failures or crashes are over.
    """

    change: Change
    error: str = ""
    sender: str | None = None
    is_loop: bool = False
    is_isolated: bool = False
    trait: Trait | None = None
    example: str | None = None
    same_key_as: str = ""
    blocker: Blocker | None = None
    rate_limit: str = ""
    failures_by_worker: tuple[tuple[str, int], ...] = ()
    spared_workers: tuple[str, ...] = ()
    former_queues: tuple[str, ...] = ()
    lifetimes_s: tuple[float | None, float | None] = (None, None)
    fate: Fate | None = None
    is_total: bool = False
    schedule: str = ""
    has_daily_lull: bool = False
    crash_cause: str = ""
    recovery: Recovery | None = None


def read_activity(plan: Plan, now: float) -> list[ActivityRow]:
    """Return the recent activity, or raise `RuleDisabled` if none is being recorded."""
    if plan.records is None:
        raise RuleDisabled("the plan has no [records] table")
    if not has_current_schema(plan.state, plan.folder):
        raise RuleDisabled("no recorder has written to the records")
    with closing(ActivityStore(plan.state, plan.folder)) as store:
        rows = store.everything()
    if not rows or rows[-1].at < now - _RECORDER_PERIOD.interval_s:
        with closing(StatsStore(plan.state, plan.folder)) as stats:
            if not stats.peak_queue_depths(_RECORDER_PERIOD):
                raise RuleDisabled("no recorder has written to the records for two minutes")
            if not rows and stats.stats_by_queue(_RECORDER_PERIOD):
                raise RuleDisabled("the recorder is outdated, or may not create the table task_activity")
    return rows


def explain_changes(plan: Plan, rows: Sequence[ActivityRow], now: float) -> list[ExplainedChange]:
    """Detect the changes in some activity, and look up the evidence for the largest of each kind."""
    found: list[ExplainedChange] = []
    changes = _with_failing_tasks(detect_changes(rows, now, with_leads=True), rows, now, plan.alerts.failures)
    if not changes:
        return []
    with closing(RunStore(plan.state, plan.folder)) as runs, closing(History(plan)) as history:
        changes, recovered = _set_recovered_apart(runs, history, changes, rows)
        for change in sorted(changes, key=lambda each: each.is_lead):
            explained = _with_lulls(plan, _with_activity(change, rows, now))
            if sum(each.change.signal == change.signal for each in found) < _MAX_LOOKUPS:
                explained = _with_runs(plan, runs, explained)
            found.append(explained)
    return [*found, *recovered]


def _set_recovered_apart(
    runs: RunStore, history: History, changes: Sequence[Change], rows: Sequence[ActivityRow]
) -> tuple[list[Change], list[ExplainedChange]]:
    """Return the changes that continue, and one for each task that has stopped failing and crashing."""
    current = []
    recovered: dict[str, ExplainedChange] = {}
    for change in changes:
        if change.signal in FAILING and (recovery := find_recovery(runs, history, change, rows)):
            recovered[change.task] = ExplainedChange(change, recovery=recovery)
        elif not change.is_over:
            current.append(change)
    for change in current:
        if change.signal in FAILING:
            recovered.pop(change.task, None)
    # The run times of such a task are still those of its failed attempts.
    current = [it for it in current if it.task not in recovered or it.signal not in ("slower", "faster")]
    return current, list(recovered.values())


def _with_failing_tasks(
    changes: list[Change], rows: Sequence[ActivityRow], now: float, percent: int
) -> list[Change]:
    """Add the tasks that exceed `[alerts].failures`, unless a change already says as much."""
    for failing in find_failing_tasks(rows, now, percent):
        own = [it for it in changes if it.task == failing.task and it.signal in FAILING]
        if failing.is_over and own:
            continue
        if not any(it.signal == "crashes" or it.is_permanent or it.after >= HARMFUL_RETRIES for it in own):
            changes = [*(it for it in changes if it not in own), failing]
    return changes


def _with_lulls(plan: Plan, explained: ExplainedChange) -> ExplainedChange:
    """Look for times at which the task did not run. The activity begins with a batch, so it would seem steady."""
    change, day = explained.change, PERIODS["day"]
    if not change.steady_s:
        return explained
    with closing(StatsStore(plan.state, plan.folder)) as stats:
        recorded = sorted(stats.peak_queue_depths(day))
        active = {row.at for row in stats.stats_by_task(day, task=change.task)}
    # The recorder may have started at the very end of its first interval.
    finished = [at for at in recorded[1:] if at + day.interval_s <= change.since]
    lulls = [at for at in finished if at not in active]
    if lulls and lulls[-1] + day.interval_s > change.since - _STEADY_S:
        change = replace(change, steady_s=0.0)
    return explained._replace(change=change, has_daily_lull=len(lulls) > 0.1 * len(finished))


def _with_activity(change: Change, rows: Sequence[ActivityRow], now: float) -> ExplainedChange:
    if change.signal == "failures":
        return ExplainedChange(change, failures_by_worker=_count_failures_by_worker(change, rows))
    if change.signal == "drop":
        is_isolated = _is_isolated(change, rows, now)
        recent_from = max(now - 60, change.since + FINE.interval_s)
        has_recent_starts = any(row.activity.started for row in rows if row.at >= recent_from)
        return ExplainedChange(change, is_isolated=is_isolated, is_total=not has_recent_starts)
    if change.signal not in ("surge", "wait"):
        return ExplainedChange(change)
    own = [row for row in rows if row.task == change.task and row.queue and row.activity.sent]
    before = {row.queue for row in own if row.at < change.since - _SETTLING_S}
    after = {row.queue for row in own if row.at >= change.since + _SETTLING_S}
    former_queues = before - after
    new_queues = after - before
    if former_queues and new_queues:
        moved = replace(change, queues=tuple(sorted(after)))
        return ExplainedChange(moved, former_queues=tuple(sorted(former_queues)))
    return ExplainedChange(change)


def _count_failures_by_worker(change: Change, rows: Sequence[ActivityRow]) -> tuple[tuple[str, int], ...]:
    counts: Counter[str] = Counter()
    for row in rows:
        if row.task == change.task and row.worker and row.at + row.interval_s > change.since:
            counts[row.worker] += row.activity.failed + row.activity.retried
    return tuple((worker, count) for worker, count in counts.most_common() if count)


def _is_isolated(drop: Change, rows: Sequence[ActivityRow], now: float) -> bool:
    releases = {row.release for row in rows if row.release and abs(row.at - drop.since) <= _DEPLOY_S}
    return len(releases) <= 1 and any(
        row.activity.started and row.task not in ("", drop.task) and row.at >= now - 60 for row in rows
    )


def _with_runs(plan: Plan, runs: RunStore, explained: ExplainedChange) -> ExplainedChange:
    change = explained.change
    if change.signal in ("wait", "capacity"):
        return explained
    earlier = runs.find(RunFilter(task=change.task, seen_before=change.since - FINE.interval_s), _SAMPLE_SIZE)
    recent = runs.find(RunFilter(task=change.task, seen_after=change.since), _SAMPLE_SIZE)
    if change.signal == "drop":
        explained = explained._replace(sender=_trace_senders(runs, earlier)[0])
    if change.signal in ("drop", "unfinished"):
        return _with_fate(explained, recent)
    if change.signal == "expiries":
        return explained._replace(lifetimes_s=(_lifetime_s(earlier), _lifetime_s(recent)))
    if change.signal == "surge":
        return _with_source_of_surge(runs, explained, recent, earlier)
    if change.signal == "crashes":
        explained = explained._replace(crash_cause=find_usual_cause(plan, recent))
    if change.signal in FAILING:
        return _with_failed_calls(runs, explained, recent, earlier)
    affected = [each for each in recent if _is_affected(change, each)]
    trait = None
    if change.signal == "faster":
        trait = find_changed_result(_results(affected), _results(earlier))
    return explained._replace(trait=trait, example=affected[0].run.task_id if affected else None)


def _with_source_of_surge(
    runs: RunStore, explained: ExplainedChange, recent: list[RunRecord], earlier: list[RunRecord]
) -> ExplainedChange:
    """Add the sender of the additional calls, and whether they are duplicates."""
    sender, is_loop = _trace_senders(runs, recent)
    if is_loop:
        return explained._replace(sender=sender, is_loop=True)
    trait = find_duplicates(_calls(recent), _calls(earlier))
    if trait is None:
        trait = find_duplicates(_dated_calls(recent), _dated_calls(earlier))
    return explained._replace(sender=sender, trait=trait)


def _with_failed_calls(
    runs: RunStore, explained: ExplainedChange, recent: list[RunRecord], earlier: list[RunRecord]
) -> ExplainedChange:
    """Add the error of the calls that fail or crash, and what distinguishes them from the other calls."""
    change = explained.change
    affected = [each for each in recent if _is_affected(change, each)]
    if change.signal == "failures" and change.is_permanent and len(affected) < MIN_CALLS:
        # Other calls can push a few failures out of the sample.
        failed = RunFilter(task=change.task, states=("failed", "dead"), seen_after=change.since)
        affected = [each for each in runs.find(failed, _SAMPLE_SIZE) if _is_affected(change, each)]
    if change.signal == "crashes":  # A message that is given back also counts as a crash.
        explained = _with_fate(explained, affected)
    if error := most_common_error(affected, earlier):
        error_name = error.name or change.recent.error
        named = replace(change, recent=replace(change.recent, error=error_name))
        explained = explained._replace(change=named, error=error.text)
    explained = explained._replace(example=affected[0].run.task_id if affected else None)

    spared = [each for each in recent if each.outcome.state == "succeeded" and not _is_affected(change, each)]
    if len(spared) >= MIN_CALLS:
        return _with_trait(runs, explained, affected, spared, are_earlier=False)
    # Any new argument differs from the earlier calls. That shows nothing if the code or a service has changed too.
    kind = classify_error(explained.error)
    if change.release or (kind is not None and not kind.follows_arguments):
        return explained
    return _with_trait(runs, explained, affected, earlier, are_earlier=True)


def _with_trait(
    runs: RunStore,
    explained: ExplainedChange,
    affected: Sequence[RunRecord],
    others: Sequence[RunRecord],
    *,
    are_earlier: bool,
) -> ExplainedChange:
    """Compare the calls' arguments, and the digests of their keys, which differ even if the arguments are masked."""
    trait = find_trait(_calls(affected), _calls(others), are_earlier=are_earlier)
    digests = runs.key_digests([each.run.task_id for each in (*affected, *others)])
    ours, theirs = (
        {it.run.task_id: digests[it.run.task_id] for it in each if it.run.task_id in digests}
        for each in (affected, others)
    )
    found = find_shared_key(ours, list(theirs.values()), are_earlier=are_earlier)
    if found is None:
        return explained._replace(trait=trait)
    # Of a masked value, only the length is known, which other customers can share.
    is_clearer = trait is not None and (trait.kind != "value" or trait.value)
    return explained._replace(same_key_as=found[0], trait=trait if is_clearer else found[1])


def _calls(records: Sequence[RunRecord]) -> list[Call]:
    descriptions = (each.run.description for each in records)
    return [parse_call(each.args, each.kwargs) for each in descriptions if each.args or each.kwargs]


def _dated_calls(records: Sequence[RunRecord]) -> list[Call]:
    """Return the calls with the interval in which they were sent. A periodic sender repeats its arguments anyway."""
    return [
        {**call, "": str(each.outcome.sent_at // FINE.interval_s)}
        for each in records
        if each.outcome.sent_at
        for call in _calls([each])
    ]


def _is_affected(change: Change, record: RunRecord) -> bool:
    if change.signal == "failures":
        return any(is_failure(change, event) for event in record.run.history)
    if change.signal == "crashes":
        return record.was_interrupted
    border_s = change.after if change.is_tail else math.sqrt((change.before or 0) * change.after)
    run_s = record.outcome.run_s
    return run_s is not None and (run_s > border_s) == (change.signal == "slower")


def _with_fate(explained: ExplainedChange, recent: Sequence[RunRecord]) -> ExplainedChange:
    change = explained.change
    found = find_fate(recent, change.since, max(MIN_CALLS, min(change.affected / 3, _ENOUGH_CALLS)))
    if found is None:
        return explained
    fate, records = found
    # Merging and waiting are routine while other calls of the task still run.
    has_stopped = change.signal == "drop" or (fate in BLOCKED.values() and change.after >= 0.9)
    if not (fate.is_trouble or has_stopped):
        return explained
    return explained._replace(
        change=replace(change, is_lead=False, affected=len(records)),
        fate=fate,
        example=records[0].run.task_id,
    )


def _results(records: Sequence[RunRecord]) -> list[str]:
    return [result for each in records if (result := each.detail("result"))]


def _lifetime_s(records: Sequence[RunRecord]) -> float | None:
    times = ((each.outcome.sent_at, each.run.description.expires_at) for each in records)
    lifetimes = [expires_at - sent_at for sent_at, expires_at in times if sent_at and expires_at]
    return statistics.median(lifetimes) if lifetimes else None


def _trace_senders(runs: RunStore, records: Sequence[RunRecord]) -> tuple[str | None, bool]:
    """Return the task that sends most of these calls, and whether any descends from a loop."""
    children = [each for each in records if each.run.description.parent_id]
    if len(children) < len(records) / 3:
        return None, False
    senders: Counter[str | None] = Counter()
    # New calls keep entering a loop, so the ancestors of one call may not show it.
    for child in children[:_MAX_LINEAGES]:
        task, ancestors = child.run.description.task, list(islice(_ancestors(runs, child), _MAX_ANCESTORS))
        senders.update(each.run.description.task for each in ancestors[:1])
        # A chain that repeats a task has announced its steps, and has an end.
        rounds = sum(
            each.run.description.task == task
            and all(step.task != task for step in each.detail("steps") or ())
            for each in ancestors
        )
        if rounds >= _MIN_LOOP_ROUNDS:
            return ancestors[0].run.description.task, True
    return max(senders, key=senders.__getitem__, default=None), False


def _ancestors(runs: RunStore, record: RunRecord) -> Iterator[RunRecord]:
    while (parent_id := record.run.description.parent_id) and (parent := runs.get(parent_id)):
        yield parent
        record = parent
