"""The explanations of `celeriac why` for a task that is found only in the recorded history."""

from celeriac.control.explaining.repeats import explain_repeats
from celeriac.control.explaining.verdict import (
    FINISH_THE_DEPLOY,
    WAITS_FOR_DEPLOY,
    VerdictText,
    error_as_clause,
)
from celeriac.control.history import current_state_start_time, workers_that_ran_task
from celeriac.records import RunRecord, RunState
from celeriac.records.run import latest_generation
from celeriac.units import format_local_time

_NO_END_EVENT = "it is no longer pending, and no event reported its end"
_LOST_EVENTS_HINT = "the worker may have been killed at that moment, or its events were lost; check its log"
_UNREPORTED_END_HINT = (
    "a task that raises Ignore reports no end, so check its result and the worker's log; "
    "otherwise its events were lost, or the worker was killed"
)
#: What a task waits for, by the cause of its suspension or by the reason why it was blocked. Its message is sent when
#: such a wait begins, and nothing records when the wait ended.
_AWAITED = {
    "call": "its child tasks",
    "receive": "an event",
    "event": "an event",
    "dependency": "the tasks that it comes after",
}


def describe_recorded_state(record: RunRecord, *, is_broker_seen: bool) -> VerdictText:
    """Describe the last recorded state of a task.

    Args:
        record: The task's history.
        is_broker_seen: Every store of pending tasks was searched, and none has the task.
    """
    name = record.run.description.task or "The task"
    outcome = record.outcome
    when = format_local_time(outcome.ended_at)
    raised = record.run.mishap and record.run.mishap.error
    error = f": {error_as_clause(raised)}" if raised else ""
    runs = describe_attempts_and_workers(record)
    if outcome.attempts:
        runs = f"after starting {runs}"
    match outcome.state:
        case "succeeded":
            result = "" if record.detail("result") else "; its result is not kept"
            return "succeeded", f"{name} succeeded at {when}, {runs}{result}.", None
        case "failed" | "rejected":
            return "failed", f"{name} failed at {when}, {runs}{error}. It has no dead letter.", None
        case "dead":
            return (
                "failed",
                f"{name} failed at {when}, {runs}{error}. Its dead letter has been handled.",
                None,
            )
        case "revoked":
            return "revoked", f"{name} was revoked at {when}.", None
        case "expired":
            return "expired", f"{name} expired at {when}: no worker had started it in time.", None
        case _:
            return _describe_unfinished_run(name, record, is_broker_seen=is_broker_seen)


def _describe_unfinished_run(name: str, record: RunRecord, *, is_broker_seen: bool) -> VerdictText:
    since = format_local_time(current_state_start_time(record))
    worker = record.outcome.worker or "a worker"
    state: RunState = record.outcome.state
    descriptions = {
        "running": f"{name} started on {worker} at {since}",
        "retrying": f"{name} ran {describe_attempts_and_workers(record)}, and was scheduled for a retry at {since}",
        "received": f"{name} was reserved by {worker} at {since}",
        "returned": f"{name} was requeued at {since}",
    }.get(state, f"{name} was sent at {since}")
    if state == "returned" and (reason := record.run.history[-1].blocked) and not is_broker_seen:
        if reason == "deploy":
            return (
                "waiting",
                f"{name} {WAITS_FOR_DEPLOY}. It was last postponed at {since}.",
                FINISH_THE_DEPLOY,
            )
        return "waiting", f"{name} was blocked ({reason}) at {since}, and has not started since.", None
    if is_broker_seen:
        hint = _UNREPORTED_END_HINT if state == "running" else _LOST_EVENTS_HINT
        return "lost-sight", f"{descriptions}; {_NO_END_EVENT}.", hint
    if state == "running":
        return "running", f"{descriptions}, and has not been seen to end.", None
    if state == "retrying":
        return "retrying", f"{descriptions}.", None
    return "waiting", f"{descriptions}, and has not been seen to start.", None


def describe_attempts_and_workers(record: RunRecord) -> str:
    """Describe how often and where a task ran, such as "3 times, on web-1@host and web-2@host"."""
    attempts = record.outcome.attempts
    workers = workers_that_ran_task(record)
    times = {0: "without having been seen to run", 1: "once"}.get(attempts, f"{attempts} times")
    if attempts and record.outcome.generation:
        times += " since its replay"
    if not workers or attempts == 0:
        return times
    listed = " and ".join(part for part in (", ".join(workers[:-1]), workers[-1]) if part)
    return f"{times}, on {listed}"


def _describe_last_wait(record: RunRecord) -> str:
    """Return what the time before a task's last start was spent on."""
    started_at = record.outcome.started_at or 0.0
    for event in reversed(latest_generation(record.run.history)):
        if event.state in ("returned", "retrying") and event.at <= started_at:
            if awaited := _AWAITED.get(event.suspension or event.blocked or ""):
                return f"for {awaited}, and then for a worker"
            break
    return "once its last run was due"


def explanation_facts_from_history(record: RunRecord) -> dict[str, str]:
    """Return the facts that the history adds to an explanation, in reading order."""
    outcome = record.outcome
    facts = {"history": f"{outcome.state} since {format_local_time(current_state_start_time(record))}"}
    if outcome.attempts:
        facts["ran"] = describe_attempts_and_workers(record)
    facts |= {
        f"attempt {repeat.number}": f"started because {repeat.cause}" for repeat in explain_repeats(record)
    }
    if outcome.wait_s is not None:
        facts["waited"] = f"{outcome.wait_s:.3f}s {_describe_last_wait(record)}"
    if outcome.run_s is not None:
        facts["run time"] = f"{outcome.run_s:.3f}s"
    retries = [event.at for event in record.run.history if event.state == "retrying"]
    if retries and outcome.state not in ("succeeded",):
        facts["retrying since"] = format_local_time(min(retries))
    return facts
