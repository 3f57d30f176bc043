"""What happened to one task: the broker, the result, the letters and the history, joined into one answer."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import closing
from typing import TYPE_CHECKING

import msgspec
from celery.states import READY_STATES
from msgspec.structs import replace

from celeriac.app.brokers import hears_broadcasts
from celeriac.control.asked import ask_for_task
from celeriac.control.broker import called, count_readers, paused_queues, viewing
from celeriac.control.chords import of_lost_chord
from celeriac.control.limits import in_a_line
from celeriac.control.outbox import written
from celeriac.control.pacing import batch_holding, debounce_of, kept_for_later, open_breaker, place_of
from celeriac.control.progress import Progress, progress_of
from celeriac.control.relatives import Relatives, letter_called, of_group, relatives_of
from celeriac.control.remembered import facts_of, remembered
from celeriac.control.spool import kept
from celeriac.control.verdict import (
    Outcome,
    Verdict,
    at_the_broker,
    ended,
    in_hand,
    in_the_letters,
    say_error,
    say_moment,
)
from celeriac.errors import BrokerError
from celeriac.plan import Plan
from celeriac.records import Letter, LetterFilter, Records, Runs, Seen
from celeriac.redaction import quoted
from celeriac.transports.view import Whereabouts
from celeriac.wire import UNPROVEN

if TYPE_CHECKING:
    from celery import Celery

#: the newest letters of one task that are looked at
_LETTERS = 100
#: the places that are asked first, and after all others
_QUEUES, _WORKERS = "the broker's queues", "the workers"
#: how to have it known that a task waits, where the broker does not tell
_REMEMBER = "to have tasks that wait known: a table [records] in the plan, and in [celery] task_send_sent_event = true"


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """What happened to a task.

    sentence: the answer in plain language; facts: what it rests on, in the order worth reading.
    next_step: what can be done about it, if anything.
    looked_at: the places that were asked.
    worker: who has it in hand now. progress: what it says of itself while it runs.
    """

    task_id: str
    verdict: Verdict
    sentence: str
    facts: dict[str, str]
    next_step: str | None
    looked_at: tuple[str, ...]
    worker: str | None = None
    progress: Progress | None = None


def explain(plan: Plan, app: Celery, task_id: str) -> Answer:
    """Answer what happened to a task.

    task_id: its id; or that of its letter, which may be shortened, of a group, or of a chord or a chain's later step.
    A broker that cannot be looked into is a fact of the answer: the other places may still know.
    Raises: RecordsError, SendingError or the result backend's own error, if one of these cannot be asked.
    """
    answer = _of_task(plan, app, task_id)
    has_letter = any(fact.startswith("letter ") for fact in answer.facts)
    is_open = answer.verdict in ("unknown", "lost-sight", "failed") and not has_letter
    batch = batch_holding(plan, task_id) if is_open else None
    if batch is not None:
        return _of_call(answer, _of_task(plan, app, batch))
    return _of_other(plan, app, answer, is_open=is_open)


def _of_other(plan: Plan, app: Celery, answer: Answer, *, is_open: bool) -> Answer:
    """Answer for what is elsewhere than at the broker, or no task.

    is_open: neither an end nor a letter tells what became of it.
    """
    task_id = answer.task_id
    here = of_lost_chord(plan, app, task_id) if answer.verdict in ("unknown", "lost-sight") else None
    here = here or (in_a_line(plan, app, task_id) if is_open else None)
    if here is None and (answer.verdict == "lost-sight" or not is_open):
        return answer
    here = here or kept_for_later(plan, task_id) or kept(plan, task_id)
    here = here or written(plan, lambda: app, task_id)
    if here is not None:
        verdict, sentence, next_step = here
        return replace(answer, verdict=verdict, sentence=sentence, next_step=next_step)
    letter = letter_called(plan, task_id)
    if letter is not None:
        return _of_letter(plan, app, letter)
    relatives = relatives_of(plan, task_id)
    if relatives.members:
        verdict, sentence, next_step = of_group(plan, app, relatives.members)
        return replace(answer, verdict=verdict, sentence=sentence, next_step=next_step)
    if relatives.before:
        first = _with_a_worker(plan, app, _of_task(plan, app, relatives.before[0]))
        return _of_later(answer, first, relatives)
    return _with_a_worker(plan, app, answer)


def _with_a_worker(plan: Plan, app: Celery, answer: Answer) -> Answer:
    """Ask the workers for a task that nothing tells of, where the broker's queues cannot be looked into."""
    if answer.verdict != "unknown" or _QUEUES in answer.looked_at or not hears_broadcasts(app):
        return answer
    try:
        found = ask_for_task(plan, app, answer.task_id)
    except BrokerError as error:
        return replace(answer, facts={**answer.facts, "broker": f"was not asked: {error.message}"})
    looked_at = (*answer.looked_at, _WORKERS)
    if found is None:
        remembers = plan.records is not None and plan.celery.get("task_send_sent_event")
        return replace(answer, next_step=None if remembers else _REMEMBER, looked_at=looked_at)
    verdict, sentence, next_step = in_hand(found.task, found.worker, is_running=found.is_running)
    outcome = _outcome(app, answer.task_id)
    progress = progress_of(outcome.state, outcome.result) if found.is_running else None
    return replace(
        answer,
        verdict=verdict,
        sentence=sentence,
        facts={**answer.facts, **({"progress": progress.said} if progress else {})},
        next_step=next_step,
        looked_at=looked_at,
        worker=found.worker,
        progress=progress,
    )


def _of_letter(plan: Plan, app: Celery, letter: Letter) -> Answer:
    """Answer for the task of a letter; by the letter alone if it names none."""
    if letter.task_id is not None and letter.reason not in UNPROVEN:
        answer = _of_task(plan, app, letter.task_id)
        return replace(answer, facts={"task id": letter.task_id, **answer.facts})
    verdict, sentence, next_step = in_the_letters(letter)
    return Answer(
        task_id="",
        verdict=verdict,
        sentence=sentence,
        facts={f"letter {letter.id}": f"{letter.reason}, {letter.state}, died {say_moment(letter.died_at)}"},
        next_step=next_step,
        looked_at=("the dead letters",),
    )


def _of_call(answer: Answer, batch: Answer) -> Answer:
    """Answer for a call that is part of a batch."""
    return replace(
        answer,
        verdict=batch.verdict,
        sentence=f"It is part of the batch {batch.task_id}. {batch.sentence}",
        facts={**answer.facts, "batch": batch.task_id, **batch.facts},
        next_step=batch.next_step,
        worker=batch.worker,
        progress=batch.progress,
    )


def _of_later(answer: Answer, first: Answer, relatives: Relatives) -> Answer:
    """Answer for a task that is sent by another, which is not over or has died."""
    others = len(relatives.before) - 1
    also = f" and {others} other{'s' * (others > 1)}" if others else ""
    when = "fails" if relatives.if_failed else "has succeeded" if not others else "have succeeded"
    facts = {"result": answer.facts["result"]} if "result" in answer.facts else {}
    return replace(
        answer,
        verdict=first.verdict,
        sentence=f"It is sent once {first.task_id}{also} {when}. {first.sentence}",
        facts={**facts, "comes after": ", ".join(relatives.before), **first.facts, **facts},
        next_step=first.next_step,
    )


def _of_task(plan: Plan, app: Celery, task_id: str) -> Answer:
    where, readers, unseen = _look(plan, task_id)
    outcome = _outcome(app, task_id)
    with closing(Records(plan.state, plan.folder)) as records:
        # By the task's id: a letter whose own id was taken by an earlier death has one that cannot be worked out.
        found = records.find(LetterFilter(task_id=task_id), limit=_LETTERS)
        letters = sorted(found, key=lambda it: (it.generation, it.died_at))
    # Anybody can write a task id: where the task itself has ended, a message that proves nothing is not it.
    proven = [it for it in letters if it.reason not in UNPROVEN]
    own = proven if proven or outcome.state in READY_STATES else letters
    with closing(Runs(plan.state, plan.folder)) as runs:
        seen = runs.get(task_id)

    facts = _facts(where, outcome, letters, seen)
    worker = where.consumer.name if where is not None and where.consumer is not None else None
    if unseen is not None:
        facts["broker"] = f"was not asked: {unseen.message}"
    if where is not None:
        place = place_of(plan, app, where.task, task_id, where.key) if where.state == "delayed" else None
        pause = (paused_queues(plan) or {}).get(where.queue)
        verdict, sentence, next_step = at_the_broker(plan, where, outcome, readers, place, pause)
        breaker = open_breaker(plan, app, where.task) if where.state == "delayed" else None
        if breaker is not None:
            facts["breaker"] = f"{breaker} is open: nothing that it guards runs"
            next_step = (
                next_step or f"once what it guards works again: celeriac breakers --reset {quoted(breaker)}"
            )
        debounce = debounce_of(plan, app, where.task) if where.state == "delayed" else None
        if debounce is not None:
            facts["debounce"] = debounce
            sentence = f"{sentence} It {debounce}."
        if place is not None:
            facts["rate"] = place.rate + (f", and was not asked: {place.unseen}" if place.unseen else "")
    elif own and own[-1].state in ("waiting", "discarded"):
        verdict, sentence, next_step = in_the_letters(own[-1])
    else:
        verdict, sentence, next_step = ended(outcome, own, is_broker_seen=unseen is None)
        is_older = seen is not None and bool(own) and seen.outcome.state == "dead"
        if seen is not None and verdict in ("unknown", "lost-sight") and not is_older:
            verdict, sentence, next_step = remembered(seen, is_broker_seen=unseen is None)
    # What a run said of itself outlives a worker that was killed.
    progress = progress_of(outcome.state, outcome.result) if verdict == "running" else None
    if progress is not None:
        facts["progress"] = progress.said
    return Answer(
        task_id=task_id,
        verdict=verdict,
        sentence=sentence,
        facts=facts,
        next_step=next_step,
        looked_at=(
            *(() if unseen else (_QUEUES,)),
            "the result backend",
            "the dead letters",
            *(("the history of runs",) if plan.records is not None else ()),
        ),
        worker=worker or (seen.outcome.worker if seen is not None and verdict == "running" else None),
        progress=progress,
    )


def _look(plan: Plan, task_id: str) -> tuple[Whereabouts | None, Mapping[str, int], BrokerError | None]:
    """Find the task at the broker, and count who reads its queues."""
    try:
        with viewing(plan) as view:
            where = view.find(task_id)
            if where is not None and where.consumer is not None:
                where = replace(where, consumer=called(where.consumer))
            return where, count_readers(view), None
    except BrokerError as error:
        return None, {}, error


def _outcome(app: Celery, task_id: str) -> Outcome:
    meta = app.backend.get_task_meta(task_id)
    done = meta.get("date_done")
    return Outcome(
        state=str(meta.get("status") or "PENDING"),
        result=meta.get("result"),
        done=None if done is None else str(done),
    )


def _facts(
    where: Whereabouts | None, outcome: Outcome, letters: list[Letter], seen: Seen | None
) -> dict[str, str]:
    facts: dict[str, str] = {}
    if where is not None:
        facts["queue"] = where.queue
        facts["sent"] = "unknown: its sender has not said when"
        if where.sent_at is not None:
            facts["sent"] = f"{say_moment(where.sent_at)}, {max(time.time() - where.sent_at, 0):.0f}s ago"
        if where.deliveries:
            facts["deliveries"] = f"{where.deliveries} ended with the worker's death"
        if where.consumer is not None:
            facts["worker"] = f"{where.consumer.name}, process {where.consumer.pid} on {where.consumer.host}"
    if outcome.state != "PENDING":
        facts["result"] = outcome.state
        if outcome.state in ("FAILURE", "RETRY"):
            facts["error"] = say_error(outcome.result)
    if seen is not None:
        facts.update(facts_of(seen))
    for letter in letters:
        facts[f"letter {letter.id}"] = f"{letter.reason}, {letter.state}, died {say_moment(letter.died_at)}"
    return facts
