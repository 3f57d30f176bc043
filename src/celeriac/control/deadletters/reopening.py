"""The list of what a replay reopens before its message is published, and closes again if it was not sent.

A failure ends a task's stream, fails its caller and its dependents, and releases its unique key. Each of these is
withdrawn first, so that a task which runs in the meantime finds the replayed one unfinished. So is an errback
that may still be queued.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from celery import states

from celeriac.control.deadletters.running_errbacks import restore_hidden_errbacks, withdraw_hidden_errbacks
from celeriac.control.deadletters.waits import UnmetWaits, later_step_ids
from celeriac.deadletters.chord_retention import may_be_in_chord
from celeriac.errors import CoordinationError
from celeriac.flow.control import FlowControl
from celeriac.message import TaskMessage
from celeriac.records import Letter
from celeriac.steps.journals.documents import START
from celeriac.streams.writing import end_stream, reopen_stream


class Replay(NamedTuple):
    """A trusted letter that this process is about to replay.

    Attributes:
        message: The message that will be published.
    """

    flow: FlowControl
    letter: Letter
    message: TaskMessage
    waits: UnmetWaits


class _Part(NamedTuple):
    """Something that a failure has ended.

    Attributes:
        is_repeatable: Whether it may be reopened for an interrupted replay, whose task may already be running.
    """

    reopen: Callable[[Replay], None]
    undo: Callable[[Replay], None] | None
    is_repeatable: bool = False


def reopen(replay: Replay, *, is_repeated: bool) -> None:
    """Reopen everything. Raises `CoordinationError` if something that the replay relies on is unavailable."""
    for part in _PARTS:
        if part.is_repeatable or not is_repeated:
            part.reopen(replay)


def undo_reopening(replay: Replay) -> None:
    """End everything again, for a replay that was not sent."""
    for part in reversed(_PARTS):
        if part.undo is not None:
            with suppress(CoordinationError):
                part.undo(replay)


def fail_dependents(flow: FlowControl, letter: Letter) -> None:
    """Fail the tasks that wait for a letter's replay, which will not come. Raises `CoordinationError` in an outage."""
    task_ids = [*later_step_ids(flow.context.app, letter), *_own_ids(letter)]
    flow.end_children(flow.dependencies.select_reopened(task_ids), states.FAILURE)


def _reopen_stream(replay: Replay) -> None:
    reopen_stream(replay.flow.context, replay.message, starts_over=replay.message.rewind == START)


def _end_stream(replay: Replay) -> None:
    end_stream(replay.flow.context, replay.message, None, "failed")


def _reopen_outcomes(replay: Replay) -> None:
    """Let a caller and new dependents wait for the replay. During an outage, they fail as before it."""
    if not _may_have_dependents(replay):
        return
    letter = replay.letter
    dependencies = replay.flow.dependencies
    with suppress(CoordinationError):
        dependencies.reopen_outcomes(_own_ids(letter))
        later_ids = later_step_ids(replay.flow.context.app, letter)
        dependencies.reopen_outcomes(later_ids, are_after_chord=may_be_in_chord(letter))


def _fail_outcomes(replay: Replay) -> None:
    if _may_have_dependents(replay):
        fail_dependents(replay.flow, replay.letter)


def _reopen_predecessors(replay: Replay) -> None:
    """Let a dependent wait for predecessors that are still dead letters, instead of failing at once."""
    if task_ids := replay.waits.dead_predecessors(replay.letter.to_message()):
        replay.flow.dependencies.reopen_outcomes(task_ids)


def _claim_unique_key(replay: Replay) -> None:
    # As at its first send, a task that waits for others does not keep its duplicates out.
    if not replay.message.after:
        replay.flow.unique.claim_for_replayed_task(replay.message)


def _release_unique_key(replay: Replay) -> None:
    replay.flow.unique.release_claim(replay.message, "failed")


def _withdraw_errbacks(replay: Replay) -> None:
    withdraw_hidden_errbacks(replay.flow.context.app, replay.letter)


def _restore_errbacks(replay: Replay) -> None:
    restore_hidden_errbacks(replay.flow.context.app, replay.letter)


def _may_have_dependents(replay: Replay) -> bool:
    return replay.message.caller is not None or replay.flow.overrides.plan_uses_task_dependencies()


def _own_ids(letter: Letter) -> list[str]:
    return [str(letter.task_id), *map(str, letter.to_message().calls or ())]


_PARTS = (
    _Part(_reopen_stream, _end_stream),
    _Part(_reopen_outcomes, _fail_outcomes),
    _Part(_reopen_predecessors, None, is_repeatable=True),
    _Part(_claim_unique_key, _release_unique_key, is_repeatable=True),
    _Part(_withdraw_errbacks, _restore_errbacks, is_repeatable=True),
)
