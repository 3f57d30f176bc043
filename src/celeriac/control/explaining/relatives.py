"""Lookups for `celeriac why` when an id belongs to a dead letter, a group or an unsent step of a canvas."""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress

import msgspec
from celery.states import READY_STATES
from kombu.utils.encoding import ensure_bytes
lazy from celery import Celery

from celeriac.control.broker import open_searchable_admin
from celeriac.control.explaining.results import read_backend_result
from celeriac.control.explaining.verdict import Verdict, VerdictText, dead_letter_replay_hint, suggest_why
from celeriac.control.listing.job_progress import JobProgress
from celeriac.errors import BrokerError, CeleriacError
from celeriac.message import TaskMessage
from celeriac.message.canvas import callback_ids, upcoming_stage_ids, upcoming_task_ids
from celeriac.pending import PendingStore
from celeriac.pending.states import state_word
from celeriac.plan import Plan
from celeriac.records import DeadLetterStore, Letter, LetterFilter, RunFilter, RunStore
from celeriac.records.letter import State
from celeriac.units import format_count

_MAX_RELATED = 100
#: A shorter prefix of a dead letter's id is likely to match a task id too.
_PREFIX_CHARS = 6
_WAITING: tuple[State, ...] = ("waiting", "replaying", "discarded")


class GroupMembersAndPredecessors(msgspec.Struct, frozen=True, kw_only=True):
    """The tasks that are related to an id.

    Attributes:
        before: The tasks that must succeed before this one is sent, dead ones first.
        if_failed: This task is sent if they fail instead.
        members: The tasks of the group with this id, each with its dead letter if it has one.
    """

    before: tuple[str, ...] = ()
    if_failed: bool = False
    members: dict[str, Letter | None] = {}


def find_letter_by_id_prefix(plan: Plan, name: str) -> Letter | None:
    """Return the only dead letter whose id starts with `name`, or None."""
    if len(name) < _PREFIX_CHARS:
        return None
    with closing(DeadLetterStore(plan.state, plan.folder)) as records:
        ids = records.ids_with_prefix(name, limit=2)
        return records.get(ids[0]) if len(ids) == 1 else None


def find_group_members_and_predecessors(
    plan: Plan, name: str, other_stores: Iterable[PendingStore]
) -> GroupMembersAndPredecessors:
    """Search the dead letters, the history and a searchable broker for the tasks that are related to an id.

    If they have none, every message of `other_stores` is read.
    """
    with closing(DeadLetterStore(plan.state, plan.folder)) as records:
        letters = records.find(LetterFilter(mentions=name, states=_WAITING), limit=_MAX_RELATED)
    members: dict[str, Letter | None] = {}
    before: dict[str, bool] = {}

    def add_if_member_or_predecessor(
        task_id: str | None, group: str | None, body: bytes, letter: Letter | None
    ) -> None:
        if task_id is None or task_id == name:
            return
        if group == name:
            members.setdefault(task_id, letter)
        place = _canvas_part_containing_id(body, name)
        if place is not None:
            before.setdefault(task_id, place == "errbacks")

    for letter in letters:
        add_if_member_or_predecessor(letter.task_id, letter.group_id, letter.body, letter)
    try:
        with open_searchable_admin(plan) as admin:
            mentions = admin.search_messages(name)
    except BrokerError:
        mentions = []
    for match in mentions:
        add_if_member_or_predecessor(match.task_id, match.group, match.body, None)
    with closing(RunStore(plan.state, plan.folder)) as runs:
        for record in runs.find(RunFilter(group_id=name), _MAX_RELATED):
            members.setdefault(record.run.task_id, None)
    if not members and not before:
        for message in _read_available_messages(other_stores):
            body = ensure_bytes(message.body)
            add_if_member_or_predecessor(message.id, message.headers.get("group"), body, None)
    return GroupMembersAndPredecessors(
        before=tuple(before), if_failed=bool(before) and all(before.values()), members=members
    )


def _read_available_messages(stores: Iterable[PendingStore]) -> Iterator[TaskMessage]:
    for store in stores:
        with suppress(CeleriacError):  # The search for the task itself has reported this store.
            yield from store.messages()


def read_canvas_ids(group: str | None, body: bytes) -> set[str]:
    """Return the id of a message's group and, if its body is plain JSON, those of its later steps and callbacks."""
    try:
        decoded = json.loads(body)
    except ValueError, RecursionError:
        decoded = None
    ids = {group, *upcoming_task_ids(decoded), *upcoming_stage_ids(decoded), *callback_ids(decoded)}
    return {name for name in ids if isinstance(name, str)}


def describe_group_progress(
    plan: Plan, app: Celery, members: dict[str, Letter | None], progress: JobProgress | None
) -> VerdictText:
    """Describe the progress of a group. `members` are at most a sample of it, and `progress` counts all that it can."""
    states = {task_id: _group_member_state(app, task_id, letter) for task_id, letter in members.items()}
    counts = Counter(states.values())
    known = format_count(len(members), "known task")
    summary = ", ".join(f"{count} {state}" for state, count in counts.most_common())
    if progress is not None:
        counts = Counter(unfinished=progress.unfinished, failed=progress.failed)
        sentence = f"It is a group. {progress.summary}."
    else:
        sentence = f"It is a group with {known}: {summary}."
        if plan.records is None:
            sentence += " Without [records], its finished tasks are only known if they are dead."
    dead = next((letter for letter in members.values() if letter is not None), None)
    verdict: Verdict = "dead" if dead else "waiting" if counts["unfinished"] else "succeeded"
    if verdict == "succeeded" and (counts["failed"] or counts["revoked"]):
        verdict = "failed"
    next_step = None
    if dead is not None:
        next_step = dead_letter_replay_hint(dead.id)
    elif unfinished := [task_id for task_id, state in states.items() if state == "unfinished"]:
        next_step = suggest_why(unfinished[0], "see where one of them is: ")
    return verdict, sentence, next_step


def _group_member_state(app: Celery, task_id: str, letter: Letter | None) -> str:
    if letter is not None:
        return "dead"
    state = read_backend_result(app, task_id).state
    return state_word(state) if state in READY_STATES else "unfinished"


def _canvas_part_containing_id(body: bytes, name: str) -> str | None:
    """Return the part of a message's canvas that contains an id, or None if there is none or it is encrypted."""
    try:
        canvas = json.loads(body)[2]
        return next((place for place, part in canvas.items() if name in json.dumps(part)), None)
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return None
