"""The model: what must be true of a history. Each check yields one sentence for each violation."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from math import inf

from simulation.history import Call, History, Observation, Run
from simulation.scenario import (
    MERGING,
    NEWEST_WINS,
    OUTCOME_REMEMBERED_S,
    PLAN_CHANGES,
    SCHEDULES,
    SENDERS,
    TOKENS_PER_S,
    UNIQUE,
)
from simulation.scheduler import SCHEDULER
from simulation.system import BATCH_SIZE, SHARED_CAPACITY

#: Workers follow a pause within two seconds.
PAUSE_TAKES_S = 2.1
#: The time between a store's decision and the start or end of a task's body, without faults.
_LATENCY_S = 0.08
#: The length of a resumable call's loop.
ITEMS = 4
#: The size of the group that a resumable call waits for.
CHILDREN = 2
KEY_PAUSE_S = 3.0
_FINAL_RESULTS = ("SUCCESS", "FAILURE", "REVOKED", "IGNORED")
#: Something waits for these calls by their own id, so they are never merged.
_NEVER_MERGED = ("task_id", "beat", "group", "chain", "chord", *SCHEDULES)


def final_state(history: History, seen: Observation, call: Call) -> str | None:
    """Return the state in which a call has legitimately finished, or None."""
    result = seen.states.get(call.id or "")
    is_revoked = result == "REVOKED" or history.scenario.has("ignore_result")
    if call.has_succeeded:
        return "succeeded"
    if any(run.outcome == "running" for run in call.runs):
        return None
    if _dead_letter_reason(history, seen, call) and _may_die(history, call):
        return "dead"
    if call.is_targeted and (is_revoked or call.status != "accepted"):
        return "revoked"
    if call.expires_at <= SCHEDULER.now and (is_revoked or call.status != "accepted"):
        return "expired"
    if call.send.form in ("chain", "chord"):
        states = [final_state(history, seen, each) for each in call.needs]
        if any(state not in (None, "succeeded") for state in states):
            return "skipped"
    if any(final_state(history, seen, other) for other in _substitutes(history, call)):
        return "merged"
    return None


def _dead_letter_reason(history: History, seen: Observation, call: Call) -> str | None:
    ids = (call.id, *(run.task_id for run in call.runs))
    if seen.states.get(call.id or "") in ("FAILURE", "PENDING") and history.scenario.has("batch"):
        # The model does not know the id of a batch that never started.
        ids += tuple(task_id for task_id, reason in seen.letters.items() if reason.startswith("unknown-task"))
    return next((seen.letters[task_id] for task_id in ids if task_id in seen.letters), None)


def _may_die(history: History, call: Call) -> bool:
    return (
        any(run.outcome == "failed" for run in call.runs)
        or any(not each.has_succeeded or each.is_replayed or each.is_targeted for each in call.needs)
        # A task whose worker died before storing its result can be superseded instead of being run again.
        or (bool(call.needs) and bool(history.faults) and history.scenario.has(*NEWEST_WINS))
        or (
            history.scenario.has("ignore_result")
            and any(_is_forgotten(each, call.sent_at) for each in call.needs)
        )
        or (call.send.task == "work" and "remove task" in history.actions)
        # An unknown task becomes a dead letter if the broker does not accept its postponed message.
        or (
            call.send.task == "work"
            and history.scenario.old_workers > 0
            and "broker outage" in history.faults
        )
        # `replace()` and `retry()` raise in the task if they cannot publish.
        or (bool(call.runs) and bool(history.faults))
    )


def _is_forgotten(call: Call, at: float) -> bool:
    return bool(call.runs) and call.runs[-1].ended_at + OUTCOME_REMEMBERED_S <= at


def _duplicates(history: History, call: Call) -> list[Call]:
    identity = ("work", call.send.key, call.send.tenant)
    return [
        other
        for other in history.calls
        if other is not call
        and call.send.task == "work"
        and other.status != "rejected"
        and (other.send.task, other.send.key, other.send.tenant) == identity
    ]


def _substitutes(history: History, call: Call) -> list[Call]:
    """Return the calls that the policy allows to run instead of this one."""
    if call.send.form in _NEVER_MERGED:
        return []
    duplicates = _duplicates(history, call)
    if history.scenario.has(*NEWEST_WINS):
        return [other for other in duplicates if other.number > call.number]
    if history.scenario.has("join", "drop"):
        # After a fault, the claim of a finished run can take a while to be released.
        slack_s = inf if history.faults else _LATENCY_S
        return [
            other
            for other in duplicates
            if other.number < call.number
            and not any(
                run.outcome == "succeeded" and run.ended_at + slack_s < call.sent_at for run in other.runs
            )
            and (other.id == call.id or other.id is None or call.is_dropped)
        ]
    return []


def check_finished(history: History, seen: Observation) -> list[str]:
    """Every accepted call has finished, its result says so, and nothing is left in any store."""
    violations = []
    for call in history.calls:
        if call.status != "accepted":
            continue
        state, result = final_state(history, seen, call), seen.states[call.id]
        if state is None:
            letter = _dead_letter_reason(history, seen, call)
            violations.append(
                f"unfinished: {call} was accepted. Its result is {result}, its dead letter {letter}."
            )
        elif history.scenario.has("ignore_result") or state == "skipped":
            continue
        elif call.is_dropped:
            continue  # only the caller's own result object says IGNORED
        elif state == "dead" and "results outage" in history.faults and "remove task" in history.actions:
            continue  # a worker does not wait for the result store before it dead-letters an unknown task
        elif result not in _FINAL_RESULTS:
            violations.append(f"result: {call} has finished as {state}, but its result is {result}.")
        elif any(history.calls[n].send.tenant != call.send.tenant for n in seen.values.get(call.id) or ()):
            violations.append(f"tenant: {call} received the result of another tenant.")
    if seen.pending and not violations:
        violations.append(f"count: every call has finished, but {seen.pending} is reported.")
    if not violations and not history.faults:
        left = [call for call in history.calls if call.id in seen.resumable and call.id not in seen.letters]
        violations += [f"checkpoints: {call} has finished, but its checkpoints remain." for call in left]
    return violations


def _unfinished(history: History, seen: Observation) -> list[Call]:
    return [
        call
        for call in history.calls
        if call.status == "accepted"
        and final_state(history, seen, call) is None
        # The later steps of a canvas are part of an earlier step's message.
        and (call.send.form not in ("chain", "chord") or all(each.has_succeeded for each in call.needs))
    ]


def check_counts(history: History, seen: Observation) -> Iterator[str]:
    """At a quiet moment without faults, every unfinished call is counted exactly once."""
    scenario = history.scenario
    unfinished = _unfinished(history, seen)
    least = most = len(unfinished)
    if scenario.has(*MERGING):
        least = len({(call.send.task, call.send.key, call.send.tenant) for call in unfinished})
        # A call that could have been merged may still have its own message.
        most = sum(not call.has_succeeded for call in history.calls)
    elif scenario.has("batch"):
        least = -(-least // BATCH_SIZE)
        if "remove task" in history.actions:  # The model cannot tell which calls were in a dead batch.
            most = sum(not call.has_succeeded for call in history.calls)
    if scenario.has("ignore_result") and (
        scenario.has("expires") or any(c.is_targeted for c in history.calls)
    ):
        most = len(history.calls)  # without results, the model cannot tell when these calls end
    most += CHILDREN * sum(bool(call.runs) and call.send.resumes == "calls" for call in unfinished)
    if not least <= sum(seen.pending.values()) <= most:
        yield f"count: {_names(unfinished)} are unfinished at {SCHEDULER.now:.3f}, but {seen.pending} is reported."


def check_states(history: History, seen: Observation) -> Iterator[str]:
    """At a quiet moment without faults, every unfinished call is in exactly one state."""
    scenario = history.scenario
    waiting = sum(count for state, count in seen.pending.items() if state != "unacked")
    # A listing shows an id once, even if an outdated message also has it.
    if len(seen.listed) != waiting and not scenario.has(*NEWEST_WINS):
        yield f"state: {len(seen.listed)} tasks are listed at {SCHEDULER.now:.3f}, but {seen.pending} is reported."
    for call in _unfinished(history, seen):
        state = seen.found.get(call.id)
        is_running = any(run.outcome == "running" for run in call.runs)
        # A newer call under the same id has its own message until the older one is discarded.
        shares_id = any(other.id == call.id for other in _duplicates(history, call))
        if seen.listed.count(call.id) > 1 and not shares_id:
            yield f"state: {call} is listed twice at {SCHEDULER.now:.3f}."
        # A batch has its own id, and a merged call may never have had a message.
        if scenario.has("batch") or (not is_running and _substitutes(history, call)):
            continue
        if state is None or (is_running and not shares_id and state not in ("reserved", "running")):
            yield f"state: {call} is {'running' if is_running else 'waiting'} at {SCHEDULER.now:.3f}, not {state}."


def check_runs(history: History) -> Iterator[str]:
    """No call started when it should not have, and no limit or order was violated."""
    for check in (
        _check_starts,
        _check_batches,
        _check_pauses,
        _check_limits,
        _check_costs,
        _check_key_pauses,
        _check_order,
        _check_ordered_keys,
        _check_newest_wins,
        _check_items,
    ):
        yield from check(history)


def _check_starts(history: History) -> Iterator[str]:
    for call in history.calls:
        if not call.runs:
            continue
        started_at = call.runs[0].started_at
        if call.status == "rejected":
            yield f"rejected: {call} ran although its sender was told that it was not sent."
        if any(run.started_at > call.withdrawn_at for run in call.runs):
            yield f"withdrawn: {call} ran after it was cancelled or purged."
        # A call that gives its arguments to a duplicate runs at that duplicate's time.
        if started_at < call.not_before - _LATENCY_S and not (call.is_replayed or _is_merged(history, call)):
            yield f"early: {call} started before it was due."
        if not history.faults and sum(run.outcome == "succeeded" for run in call.runs) > 1:
            yield f"duplicate: {call} succeeded twice without a fault."
        for needed in call.needs:
            candidates = [needed, *(_duplicates(history, needed) if history.scenario.has(*MERGING) else ())]
            runs = [run for each in candidates for run in each.runs]
            if not call.is_replayed and not any(
                r.outcome == "succeeded" and r.ended_at <= started_at for r in runs
            ):
                yield f"dependency: {call} started although {needed} had not succeeded."


def _is_merged(history: History, call: Call) -> bool:
    return call.send.form == "countdown" and any(other.id == call.id for other in _duplicates(history, call))


def _check_batches(history: History) -> Iterator[str]:
    for run in history.runs:
        if any(call.send.tenant != run.tenant for call in run.calls):
            yield f"tenant: {run} ran with the header of {run.tenant}."
        if len(run.calls) > BATCH_SIZE:
            yield f"batch: {run} is larger than the batch size."
        if history.scenario.is_keyed and len({call.send.key for call in run.calls}) > 1:
            yield f"batch: {run} mixes keys."


def _check_pauses(history: History) -> Iterator[str]:
    scenario = history.scenario
    has_key = scenario.is_keyed and bool(set(scenario.policies) - {"limit", "breaker"})
    if history.faults:
        return
    for target, since, until in history.pauses:
        for run in history.runs:
            if target.startswith("queue:"):
                is_paused = all(call.sent_at > since + PAUSE_TAKES_S for call in run.calls)
            elif target.startswith("key:"):
                is_paused = (
                    has_key and (run.task, run.key) == ("work", "a") and _is_under_first_plan(history, run)
                )
            else:
                is_paused = run.task == "work"
            if is_paused and since + PAUSE_TAKES_S < run.started_at < until:
                yield f"pause: {run} started while {target} was paused."


def _is_under_first_plan(history: History, run: Run) -> bool:
    return all(run.started_at < history.actions.get(change, inf) for change in PLAN_CHANGES)


def _by_limit(history: History, *, by_tenant: bool = False) -> Iterable[list[Run]]:
    """Group the runs of the limited task by what its limits count."""
    groups = defaultdict(list)
    for run in history.runs:
        if run.task == "work" and _is_under_first_plan(history, run):
            groups[history.scenario.is_keyed and run.key, by_tenant and run.tenant].append(run)
    return groups.values()


def _check_limits(history: History) -> Iterator[str]:
    scenario = history.scenario
    if scenario.has("limit"):
        runs = [run for run in history.runs if _is_under_first_plan(history, run)]
        yield from _check_overlap("shared limit", runs, SHARED_CAPACITY)
    if scenario.has("concurrency"):
        for runs in _by_limit(history):
            yield from _check_overlap("concurrency", runs, scenario.capacity)
    if scenario.has(*UNIQUE):
        for runs in _by_limit(history, by_tenant=True):
            yield from _check_overlap("unique", runs, 1)
    # A late reply delays a start that the store has already counted.
    # With `charge_cost`, a rate counts the calls within a run instead of its start.
    if scenario.has("rate") and "late reply" not in history.faults and not _is_charged(history):
        for runs in _by_limit(history):
            for first, last in zip(runs, runs[scenario.starts_per_s :], strict=False):
                if last.started_at - first.started_at < 1 - _LATENCY_S:
                    yield f"rate: more than {scenario.starts_per_s} runs started in a second, from {first} to {last}."


def _is_charged(history: History) -> bool:
    return history.scenario.has_streams and history.scenario.has("charges")


def _check_costs(history: History) -> Iterator[str]:
    scenario = history.scenario
    if not scenario.has_streams or scenario.has("batch") or "late reply" in history.faults:
        return
    shared = [run for run in history.runs if _is_under_first_plan(history, run)]
    for runs in [shared] if scenario.has("limit") else _by_limit(history):
        for first in () if _is_charged(history) else runs:
            window = [run for run in runs if 0 <= run.started_at - first.started_at < 1 - _LATENCY_S]
            if sum(run.calls[0].tokens for run in window) > TOKENS_PER_S:
                yield f"cost: {_names(window)} started within a second, which exceeds the rate."
        charges = [
            charge for run in runs for charge in zip(run.charged_at, (run.calls[0].tokens, 1), strict=False)
        ]
        for since, _ in charges:
            if sum(tokens for at, tokens in charges if 0 <= at - since < 1 - _LATENCY_S) > TOKENS_PER_S:
                yield f"cost: the calls that were charged within a second of {since:.3f} exceed the rate."


def _check_key_pauses(history: History) -> Iterator[str]:
    for runs in () if history.faults else _by_limit(history):
        for paused, run in itertools.product(runs, runs):
            if (
                paused.outcome == "paused"
                and 0.2 < run.started_at - paused.ended_at < KEY_PAUSE_S - _LATENCY_S
            ):
                yield f"pause: {run} started while {paused} had paused its key."


def check_streams(history: History, read: Callable[[str], list[object]]) -> Iterator[str]:
    """A reader gets the whole output of the run that ended a task, and its outcome."""
    for number, run in {run.task_id: (number, run) for number, run in enumerate(history.runs)}.values():
        if run.outcome in ("succeeded", "failed") and not any(
            call.is_targeted or call.is_replayed for call in run.calls
        ):
            told = [event for event in read(run.task_id) if event != "resumed"]
            # A run that resumes keeps the value that an earlier one wrote before its steps.
            resumed = [
                at
                for at, other in enumerate(history.runs)
                if other.task_id == run.task_id and other.calls[0].send.resumes
            ]
            if told not in ([f"first {at}", f"last {number}", run.outcome] for at in (number, *resumed)):
                yield f"stream: {run} has {run.outcome} in run {number}, but its reader got {told}."


def _check_overlap(name: str, runs: list[Run], capacity: int) -> Iterator[str]:
    for run in runs:
        running = [other for other in runs if other.started_at <= run.started_at < other.ended_at]
        if len(running) > capacity:
            yield f"{name}: {_names(running)} ran at the same time."


def _check_order(history: History) -> Iterator[str]:
    """With `concurrency = 1`, calls that were sent in the same way start in the order of sending."""
    scenario = history.scenario
    if not scenario.has("concurrency") or scenario.capacity > 1 or history.faults or scenario.has(*MERGING):
        return
    if scenario.old_workers:
        return  # Later calls overtake one that waits for a deploy.
    for runs, forms in itertools.product(
        _by_limit(history, by_tenant=scenario.has("batch")), (("plain", *SENDERS), ("outbox",))
    ):
        started = [
            call for run in runs for call in run.calls if call.send.form in forms and call.runs[0] is run
        ]
        for first, second in itertools.pairwise(started):
            if first.number > second.number:
                yield f"order: {first} started before {second}."


def _check_ordered_keys(history: History) -> Iterator[str]:
    """No call of an ordered key starts while another one has started and not ended, whatever the faults."""
    for runs in _by_limit(history) if history.scenario.has("ordered") else ():
        for run, following in itertools.pairwise(runs):
            has_ended = (
                history.discarded.get(run.task_id, (inf,))[0] <= following.started_at
                or any(call.is_targeted or call.expires_at <= following.started_at for call in run.calls)
                or any(
                    other.outcome in ("succeeded", "replaced") and other.started_at <= run.started_at
                    for other in run.calls[0].runs
                )
            )
            if following.task_id != run.task_id and not has_ended:
                yield f"ordered: {following} started after {run} had {run.outcome}, and before it had ended."


def _check_newest_wins(history: History) -> Iterator[str]:
    """Once a newer call has started, the arguments of an older one are not used again."""
    if not history.scenario.has(*NEWEST_WINS):
        return
    for runs in _by_limit(history, by_tenant=True):
        newest = None
        for run in runs:
            call = run.calls[0]
            if call.send.form != "plain" or call.is_replayed or call.send.behaviour == "replaces itself":
                continue
            if any(
                earlier.outcome == "suspended" and earlier.ended_at <= run.started_at for earlier in call.runs
            ):
                continue  # it continues what it had started
            if newest is not None and call.number < newest.number and call.status == "accepted":
                yield f"stale: {call} started after the newer {newest}."
            else:
                newest = call


def _check_items(history: History) -> Iterator[str]:
    """A resumable call that has succeeded has skipped no item. Without a fault, it has repeated none."""
    for call in history.calls:
        if not (
            call.send.resumes
            and any(run.outcome == "succeeded" and run.calls[0] is call for run in call.runs)
        ):
            continue
        if set(call.items) != set(range(ITEMS)):
            yield f"item: {call} has succeeded with only the items {call.items}."
        elif len(call.items) > ITEMS and not (history.faults or call.send.behaviour == "replaces itself"):
            yield f"item: {call} has repeated items without a fault: {call.items}."


def _names(items: Iterable[object]) -> str:
    return ", ".join(map(str, items)) or "no calls"
