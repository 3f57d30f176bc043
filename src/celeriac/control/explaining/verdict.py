"""The sentences of `celeriac why`: where a task is waiting, or how it ended."""

import time
from typing import Literal

import msgspec

from celeriac.control.explaining.results import BackendResult
from celeriac.flow.ordered.ordering import KeyWait
from celeriac.lazy_names import loaded_names
from celeriac.pending import PendingTask
from celeriac.pending.states import state_word
from celeriac.redaction import error_line, shell_quote
from celeriac.system.alive import process_may_be_alive
from celeriac.units import format_count, format_local_time, format_names, parse_timestamp
lazy from celeriac.control.explaining.delay_reasons import RateReservation
lazy from celeriac.flow.interventions.overrides import Pause
lazy from celeriac.records import Letter

__dir__ = loaded_names(globals())

Verdict = Literal[
    "waiting", "delayed", "retrying", "fetched", "running", "succeeded", "failed", "dead", "discarded",
    "revoked", "expired", "lost-sight", "unknown",
]  # fmt: skip


class Command(msgspec.Struct, frozen=True):
    """A next step that suggests a command.

    Attributes:
        text: The sentence that contains the command.
        shows: What the command displays, if it changes nothing. The console links to the equivalent page.
        id: The id of the task or the dead letter that it displays.
    """

    text: str
    shows: Literal["task", "letter", "doctor"] | None = None
    id: str = ""


type NextStep = Command | str | None
#: A verdict, the sentence that explains it, and a suggested next step.
type VerdictText = tuple[Verdict, str, NextStep]

_MAX_LISTED_HOLDERS = 3
WAITS_FOR_DEPLOY = "is waiting for a deploy, because a worker that received it does not know the task"
FINISH_THE_DEPLOY = Command(
    "finish updating the workers of its queue; `celeriac doctor` lists those with older code", "doctor"
)


def describe_unpublished_task(task: PendingTask) -> VerdictText:
    """Describe a task that has not reached the broker."""
    name = task.task or "The task"
    if task.error is not None:
        sentence = (
            f"{name} could not be published and is quarantined in the {task.store}: "
            f"{error_as_clause(task.error)}."
        )
        retry = Command(f"fix the cause, then retry it: celeriac {task.store} --send --aside")
        return "waiting", sentence, retry
    if task.holders:
        earlier = task.holders[0]
        sentence = (
            f"{name} is ordered, and is waiting for the earlier call {earlier}, "
            f"which is quarantined in the {task.store}."
        )
        quoted = shell_quote(earlier)
        advice = f"see its error: celeriac why {quoted}; to continue without it: celeriac cancel {quoted}"
        return "waiting", sentence, Command(advice, "task", earlier)
    since = f" since {format_local_time(task.sent_at)}" if task.sent_at is not None else ""
    return (
        "waiting",
        f"{name} has been waiting in the {task.store}{since}, and has not reached the broker.",
        Command("if it stays there, `celeriac doctor` shows how to publish it", "doctor"),
    )


def describe_blocked_task(task: PendingTask, *, takes_value: bool = False) -> VerdictText:
    """Describe a task that is waiting for flow control, with its position and the tasks that it is waiting for."""
    if task.reason in ("concurrency", "rate"):
        predicate, next_step = _describe_wait_for_limit(task)
    elif task.reason in ("breaker", "pause", "duplicate", "batch"):
        predicate, next_step = _describe_held_task(task)
    else:
        predicate, next_step = _describe_dependent(task, takes_value=takes_value)
    return "waiting", f"{task.task or 'The task'} {predicate}", next_step


def _describe_wait_for_limit(task: PendingTask) -> tuple[str, NextStep]:
    subject = task.blocked_by or ""
    command = f"celeriac limits {shell_quote(subject)}"
    position = "" if task.position is None else f" It is {_describe_queue_position(task.position)}."
    if task.reason == "rate":
        predicate = f'is waiting for the rate limit "{subject}"{_for_key(task)}{_until(task)}.{position}'
        if task.capacity:  # Only named rates have a permit queue, and they cannot be overridden.
            return predicate, "to let more tasks start, raise its rates in the plan"
        return predicate, Command(f"to raise the rate: {command} --rate RATE")
    if task.is_ordered and task.holders:
        wait = KeyWait(task.holders[0], task.holder_state or "queued", task.letter)
        predicate = f"is ordered{_for_key(task)}, and is waiting for the earlier {wait.describe()}.{position}"
        if task.letter is not None:
            return predicate, _suggest_letter(task.letter, wait.advise())
        return predicate, Command(wait.advise(), "task", wait.task_id)
    limit = f'the concurrency limit "{subject}"{_for_key(task)}'
    if task.has_own_limit:
        limit += ", which has an override"
        command += f" --key {shell_quote(task.key)}"
    predicate = f"is waiting for {limit}.{position}{_describe_permit_holders(task)}"
    return predicate, Command(f"to run more at once: {command} --concurrency N")


def _describe_held_task(task: PendingTask) -> tuple[str, NextStep]:
    subject = task.blocked_by or ""
    if task.reason == "breaker":
        which = f" ({subject})" if subject else ""
        return f"is blocked by a circuit breaker{which}.", Command("celeriac breakers")
    if task.reason == "pause":
        resume = Command(f"celeriac resume {shell_quote(subject)}")
        return f"is waiting, because {subject} is paused{_until(task)}.", resume
    if task.reason == "batch":
        return f"is waiting for its batch{_for_key(task)}.{_describe_batch_progress(task)}", None
    earlier = f" ({', '.join(task.holders)})" if task.holders else ""
    next_step = suggest_why(task.holders[0]) if task.holders else None
    return f"is waiting for an earlier call of the same unique task{earlier} to finish.", next_step


def _describe_dependent(task: PendingTask, *, takes_value: bool) -> tuple[str, NextStep]:
    subject = task.blocked_by or ""
    timeout = "" if task.due_at is None else f" It times out at {format_local_time(task.due_at)}."
    if task.reason == "dependency":
        return f"is waiting for the task {subject} to succeed.{timeout}", suggest_why(subject)
    option = f" --key {shell_quote(task.key)}" if task.key else ""
    value = " --value JSON" if takes_value else ""
    tell = Command(f"to let it run: celeriac tell {shell_quote(subject)}{option}{value}")
    return f'is waiting for the event "{subject}"{_for_key(task)}.{timeout}', tell


def _for_key(task: PendingTask) -> str:
    return f" for key {task.key}" if task.key else ""


def _until(task: PendingTask) -> str:
    return "" if task.due_at is None else f" until {format_local_time(task.due_at)}"


def suggest_why(task_id: str, introduction: str = "") -> Command:
    """Return a next step that suggests `celeriac why` for another task."""
    return Command(f"{introduction}celeriac why {shell_quote(task_id)}", "task", task_id)


def suggest_breaker_reset(command: str) -> Command:
    """Return the next step for a task whose circuit breaker is open."""
    return Command(f"once the service works again: {command}")


def _suggest_letter(letter_id: str, afterwards: str) -> Command:
    return Command(f"see celeriac dead show {shell_quote(letter_id)}, {afterwards}", "letter", letter_id)


def _describe_queue_position(ahead: int) -> str:
    return f"behind {format_count(ahead, 'other')}" if ahead else "next in line"


def _describe_permit_holders(task: PendingTask) -> str:
    if not task.holders:
        return " No task holds a permit at the moment."
    names = format_names(task.holders, _MAX_LISTED_HOLDERS)
    in_use = f"{len(task.holders)} of {task.capacity}" if task.capacity else str(len(task.holders))
    return f" Permits in use: {in_use}, held by {names}."


def _describe_batch_progress(task: PendingTask) -> str:
    of_size = f" of {task.capacity}" if task.capacity else ""
    progress = "" if task.backlog is None else f" Calls collected: {task.backlog}{of_size}."
    return progress + ("" if task.due_at is None else f" The batch runs by {format_local_time(task.due_at)}.")


def describe_queued_task(  # noqa: PLR0911 - one for each kind of wait
    task: PendingTask,
    outcome: BackendResult,
    *,
    has_consumer: bool = True,
    place: RateReservation | None = None,
    pause: Pause | None = None,
) -> VerdictText:
    """Describe a task that is at the broker.

    Args:
        task: A scheduled, ready, reserved or running task.
        outcome: Its entry in the result backend.
        has_consumer: False if no worker consumes from its queue.
        place: Its reservation under a rate limit.
        pause: The pause of its queue.
    """
    name = task.task or "The task"
    queue = task.queue
    if task.state in ("ready", "scheduled"):
        leftover = f"Its message is still in queue {queue}, and will be discarded."
        if outcome.state == "REVOKED":
            return "revoked", f"{name} was revoked. {leftover}", None
        expires_at = parse_timestamp(task.described.expires) if task.described else None
        if expires_at is not None and expires_at <= time.time():
            return "expired", f"{name} expired at {format_local_time(expires_at)}. {leftover}", None

    obstacle, next_step = _describe_queue_obstacle(queue, pause, has_consumer=has_consumer)
    if task.state in ("reserved", "running"):
        if task.worker_host is not None and not process_may_be_alive(task.worker_host, task.worker_pid or 0):
            requeued = f"The next worker that runs will return it to queue {queue}."
            return "waiting", f"{name} was held by {task.worker}, which has died. {requeued}", next_step
        return describe_task_on_worker(name, task.worker or "a worker", is_running=task.state == "running")
    verdict: Verdict = "waiting" if task.state == "ready" else "delayed"
    due = f"until {format_local_time(task.due_at)}" if task.due_at else "for its time"
    if task.state == "ready":
        sentence = f"{name} is waiting in queue {queue}, {_describe_queue_position(task.position or 0)}."
    elif task.reason == "deploy":
        sentence = f"{name} {WAITS_FOR_DEPLOY}. It returns to queue {queue} in a few seconds."
        return "waiting", sentence + obstacle, next_step or FINISH_THE_DEPLOY
    elif place is not None and place.due_at is not None:
        rate = f"{place.rate} for key {place.key}" if place.key else place.rate
        sentence = f"{name} is waiting until {format_local_time(place.due_at)} for the rate limit of {rate}."
        return verdict, sentence + obstacle, next_step
    elif outcome.state == "RETRY":
        sentence = f"{name} failed and is waiting {due} to be retried."
    else:
        sentence = f"{name} is waiting {due} in queue {queue}."
    if outcome.state == "RETRY":
        verdict = "retrying"
    return verdict, sentence + obstacle, next_step


def _describe_queue_obstacle(queue: str, pause: Pause | None, *, has_consumer: bool) -> tuple[str, NextStep]:
    """Return a sentence to append if a queue is not being consumed, and the remedy."""
    if pause is not None:
        until = format_local_time(pause.until) if pause.until else "it is resumed"
        target = shell_quote(f"queue:{queue}")
        resume = Command(f"to resume the queue: celeriac resume {target}")
        return f" That queue is paused until {until}.", resume
    if not has_consumer:
        start = f"start a worker of a pool that consumes from {queue}, for example with `celeriac up`"
        return " No worker consumes from that queue.", start
    return "", None


def describe_task_on_worker(name: str, worker: str, *, is_running: bool) -> VerdictText:
    """Describe a task that a live worker is holding."""
    if is_running:
        return "running", f"{name} is running on {worker}.", None
    return "fetched", f"{name} is reserved by {worker} and has not started yet.", None


def describe_acknowledged_task(name: str, worker: str, *, is_orphan: bool) -> VerdictText:
    """Describe a task without `acks_late` that has started. The process of an orphan has died."""
    if not is_orphan:
        return describe_task_on_worker(name, worker, is_running=True)
    return (
        "lost-sight",
        f"{name} was running on {worker}, whose process has died or stopped responding. It will not run again.",
        "make sure that a worker of the plan is running, which turns it into a dead letter",
    )


def describe_dead_task(letter: Letter) -> VerdictText:
    """Describe why a task became a dead letter."""
    name = letter.task or "The task"
    cause = {
        "failed": f"it failed{_format_n_times_suffix(letter.attempts)}",
        "timeout": "it ran past its hard time limit",
        "poison": f"it crashed its worker{_format_n_times_suffix(letter.deliveries)}",
        "malformed": "its message cannot be read as a task",
        "unknown-task": "no worker knows a task of that name",
        "rejected": "it rejected itself",
        "incomplete": "results that it needs are missing",
        "forged": "its message failed the signature or encryption check",
        "forbidden": "its sender is not allowed to send it",
        "unreadable": "it is encrypted with a key that the worker does not have",
    }.get(letter.reason, letter.reason)
    error = f": {error_as_clause(letter.error or '')}" if letter.exception else ""
    if letter.state == "discarded":
        sentence = f"{name} failed, and its dead letter was discarded. It died because {cause}{error}."
        return "discarded", sentence, None
    sentence = f"{name} is dead because {cause}{error}."
    if letter.reason == "failed" and letter.deliveries:
        sentence += (
            " It had been delivered again after a worker crash. If your application retries such tasks itself, "
            "this attempt is obsolete, and its dead letter should be discarded."
        )
    return "dead", sentence, dead_letter_replay_hint(letter.id)


def dead_letter_replay_hint(letter_id: str) -> Command:
    """Return the next step for a dead letter."""
    return _suggest_letter(letter_id, f"then replay it: celeriac dead replay {shell_quote(letter_id)}")


def describe_finished_task(
    outcome: BackendResult, letters: list[Letter], *, is_search_complete: bool
) -> VerdictText:
    """Describe a task that is neither pending nor dead.

    Args:
        outcome: Its entry in the result backend.
        letters: Its dead letters, all of which were replayed.
        is_search_complete: Whether every store of pending tasks could be searched.
    """
    when = f" at {_format_finish_time(outcome.done)}" if outcome.done else ""
    if outcome.state == "SUCCESS":
        return "succeeded", f"It succeeded{when}{', after it was replayed' if letters else ''}.", None
    if outcome.state == "FAILURE":
        error = error_as_clause(format_error(outcome.result))
        return "failed", f"It failed{when}: {error}. It has no dead letter.", None
    if outcome.state == "REVOKED":
        if "expired" in str(outcome.result):
            return "expired", f"It expired{when}, because no worker had started it in time.", None
        return "revoked", f"It was revoked{when}.", None
    return _describe_unknown_task(outcome, letters, is_search_complete=is_search_complete)


def _describe_unknown_task(
    outcome: BackendResult, letters: list[Letter], *, is_search_complete: bool
) -> VerdictText:
    if not is_search_complete or outcome.unseen is not None:
        last = (
            f"was last seen {state_word(outcome.state).lower()}"
            if outcome.state != "PENDING"
            else "was not found"
        )
        return "unknown", f"It {last}, but not every store could be searched.", None
    if outcome.state in ("STARTED", "RETRY") or letters:
        return (
            "lost-sight",
            f"It was last seen {'replayed' if letters else state_word(outcome.state)}. It is no longer pending, and it "
            "has no stored result.",
            "if the task ignores its result, it has probably succeeded",
        )
    if outcome.state != "PENDING":
        return (
            "lost-sight",
            f"It was last seen in the state {outcome.state}. It is no longer pending, and it has no final result.",
            "a task keeps its own state if it raises Ignore or ignores its result",
        )
    return (
        "unknown",
        "Nothing is known about this task. It is not pending, and it has no result and no dead letter.",
        "results and history expire, and without [records], a task that ignores its result leaves no trace",
    )


def format_error(result: object) -> str:
    """Format an error as "Class: message"."""
    return f"{type(result).__name__}: {result}" if isinstance(result, BaseException) else str(result)


def error_as_clause(error: str) -> str:
    """Return an error on one line and without its final punctuation, so that it can be part of a sentence."""
    return error_line(error).removesuffix(".").rstrip(" :")


def _format_finish_time(done: object) -> str:
    # Backends return text or a datetime, with or without a time zone.
    at = parse_timestamp(str(done))
    return str(done) if at is None else format_local_time(at)


def _format_n_times_suffix(count: int) -> str:
    return f" {count} times" if count > 1 else ""
