"""Failures, grouped by what broke: look at one, try it, replay all."""

from __future__ import annotations

from typing import Any

import msgspec

from celeriac.console import reads
from celeriac.console.desk import Desk
from celeriac.console.page import Ask, Button, Done, Page, Part, View
from celeriac.console.reads import Faults
from celeriac.console.tracebacks import Frame, frames_of
from celeriac.control.arguments import say_call
from celeriac.control.bulk import LetterVerb, to_letters
from celeriac.control.letters import OPEN
from celeriac.errors import ConsoleError
from celeriac.records import Letter, LetterFilter

_PAGE = 25
#: how long a button waits for its work before it shows how far that is
_DONE_WITHIN_S = 1.0
_TO = {"to": "another queue than each died on"}


class Failures(msgspec.Struct, frozen=True, kw_only=True):
    """What broke. trouble: why it cannot be told."""

    faults: Faults | None
    trouble: str | None


class FailedTask(msgspec.Struct, frozen=True, kw_only=True):
    """One letter of a fault. Times are epoch seconds."""

    letter: str
    task_id: str | None
    died_at: float
    arguments: str
    attempts: int
    worker: str | None
    state: str


class FaultView(msgspec.Struct, frozen=True, kw_only=True):
    """One fault, with a page of its letters.

    frames: of the letter that died last, the last call first. after: the letter by which the next page begins.
    """

    id: str
    name: str
    task: str | None
    reason: str
    letters: int
    first_died_at: float | None
    last_died_at: float | None
    traceback: str | None
    frames: tuple[Frame, ...]
    tasks: tuple[FailedTask, ...]
    after: str | None


def read_all(desk: Desk, _: Ask) -> View:
    """Read what broke."""
    told = reads.faults(desk)
    return View(
        Failures(faults=told.value, trouble=told.trouble), status=200 if told.trouble is None else 503
    )


def read_one(desk: Desk, ask: Ask) -> View:
    """Read one fault."""
    wanted = _wanted(ask)
    after = desk.letters.find(ask.query["after"]) if ask.query.get("after") else None
    page = desk.letters.page(wanted, _PAGE + 1, after)
    newest = page[0] if after is None and page else next(iter(desk.letters.page(wanted, 1)), None)
    if newest is None:
        settled = desk.letters.page(LetterFilter(fault=wanted.fault), 1)
        if not settled:
            raise ConsoleError(
                "CONSOLE-012",
                "There is no page at this address.",
                fix="go to the failures; it may have been deleted",
            )
        newest = settled[0]
    first, last = desk.letters.span(wanted)
    return View(
        FaultView(
            id=ask.path["fault"],
            name=name_of(newest),
            task=newest.task,
            reason=newest.reason,
            letters=desk.letters.count(wanted),
            first_died_at=first,
            last_died_at=last,
            traceback=newest.traceback,
            frames=frames_of(newest.traceback),
            tasks=tuple(_task(desk, each) for each in page[:_PAGE]),
            after=page[_PAGE - 1].id if len(page) > _PAGE else None,
        ),
        {"queues": list(desk.plan.queues)},
    )


def name_of(letter: Letter) -> str:
    """Return what a letter died of, as people call it."""
    if letter.exception:
        exception = letter.exception.removeprefix("builtins.").rpartition(".")[2]
        said = (letter.message or "").partition("\n")[0]
        return f"{exception}: {said}" if said else exception
    return {
        "timeout": "Ran past its time limit",
        "poison": "Killed its worker",
        "malformed": "A message that is no task",
        "unknown-task": "A task that no worker knows",
    }.get(letter.reason, letter.reason.capitalize())


def _task(desk: Desk, letter: Letter) -> FailedTask:
    return FailedTask(
        letter=letter.id,
        task_id=letter.task_id,
        died_at=letter.died_at,
        arguments=say_call(desk.plan, desk.letters.call(letter)),
        attempts=letter.runs,
        worker=letter.worker,
        state=letter.state,
    )


def _wanted(ask: Ask) -> LetterFilter:
    return LetterFilter(fault=ask.path["fault"], states=OPEN)


def replay(desk: Desk, ask: Ask) -> Done:
    """Replay all letters of a fault."""
    return _start(desk, ask, "replay", "Replayed", dry_run=False)


def try_dry(desk: Desk, ask: Ask) -> Done:
    """Return what a replay would come to."""
    return _start(desk, ask, "replay", "Could be replayed", dry_run=True)


def discard(desk: Desk, ask: Ask) -> Done:
    """Discard all letters of a fault."""
    return _start(desk, ask, "discard", "Discarded", dry_run=False)


def _start(desk: Desk, ask: Ask, verb: LetterVerb, said: str, *, dry_run: bool) -> Done:
    wanted, here = _wanted(ask), f"/failures/{ask.path['fault']}"
    newest = next(iter(desk.letters.page(wanted, 1)), None)
    if newest is None:
        return Done("Nothing is left of it to decide about.", "/failures")
    about = f"{name_of(newest)} in {newest.task or 'a message that names no task'}"
    work = to_letters(
        desk.plan, desk.letters, verb, wanted, dry_run=dry_run, queue=ask.form.get("to") or None
    )
    begun = desk.operations.start(verb, f"dry: {about}" if dry_run else about, work, here)
    operation = desk.operations.wait(begun.id, _DONE_WITHIN_S)
    if operation.state != "done" or operation.failed or dry_run:
        return Done("", f"/operations/{operation.id}", operation)
    count = operation.done
    return Done(f"{said}: {count:,} task{'s' * (count != 1)}.", "/failures", operation)


def _button(path: str, verb: str, press: Any, told: str, fields: dict[str, str] | None = None) -> Button:
    return Button(f"/failures/{{fault}}/{path}", verb, press, told, fields or {})


PART = Part(
    [
        Page("/failures", "failures.html", read_all, "What broke, the last first", Failures, "/failures"),
        Page("/failures/{fault}", "fault.html", read_one, "One fault and its tasks", FaultView, "/failures"),
    ],
    [
        _button("replay", "replay", replay, "Send all tasks of a fault again, in the background", _TO),
        _button("try", "replay", try_dry, "Say what a replay would come to, and do nothing"),
        _button("discard", "discard", discard, "Set all letters of a fault down for good"),
    ],
)
