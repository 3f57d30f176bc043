"""Listing, replaying and discarding dead letters in the Django admin."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from typing import Any

from django.contrib import messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.models import CHANGE, LogEntry
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.utils.text import Truncator
from msgspec.structs import replace

from celeriac.control.acting import Actor, acting_as
from celeriac.control.letters import OPEN, DeadLetterService, Outcome
from celeriac.errors import CeleriacError, LetterError
from celeriac.integrations.django.admin_pages import sanitize_text
from celeriac.integrations.django.models import Letter
from celeriac.integrations.django.project import project_app
from celeriac.records import Letter as Recorded
from celeriac.records import LetterCount, LetterFilter
from celeriac.redaction import sanitize_line

_ID = re.compile(r"[0-9a-fA-F-]{4,64}\Z")


@cache
def get_dead_letter_service() -> DeadLetterService:
    """Return the project's dead-letter service, which is thread-safe."""
    app = project_app()
    return DeadLetterService(app.celeriac.plan, lambda: app)  # type: ignore[attr-defined]


class LetterRows:
    """The dead letters that match a filter, newest first.

    Implements the subset of Django's queryset API that admin lists and actions use.
    """

    #: Read by Django's paginator.
    ordered = True

    def __init__(self, letters: DeadLetterService, wanted: LetterFilter) -> None:
        self._letters = letters
        self._wanted = wanted

    def count(self) -> int:
        return self._letters.count(self._wanted)

    def ids(self) -> list[str]:
        """Return the IDs of all matching dead letters, newest first."""
        return self._letters.matching(self._wanted)[::-1]

    def filter(self, *, pk__in: Collection[str]) -> LetterRows:
        """Restrict the selection to the given IDs."""
        ids = set(pk__in) if self._wanted.ids is None else set(pk__in).intersection(self._wanted.ids)
        return LetterRows(self._letters, replace(self._wanted, ids=tuple(ids)))

    def counts(self) -> list[LetterCount]:
        """Count the matching dead letters by task, reason and queue."""
        return self._letters.counts(self._wanted)

    def __getitem__(self, page: slice) -> list[Letter]:
        start = page.start or 0
        stop = self.count() if page.stop is None else page.stop
        return [
            letter_to_model(letter) for letter in self._letters.page(self._wanted, stop - start, skip=start)
        ]

    def __iter__(self) -> Iterator[Letter]:
        return iter(self[:])

    def _clone(self) -> list[Letter]:
        """Return all rows. Django calls this when the list fits on one page."""
        return self[:]


def letter_to_model(letter: Recorded) -> Letter:
    """Convert a stored dead letter to a model instance. The original is available as `row.letter`."""
    row = Letter(
        id=letter.id,
        died_at=datetime.fromtimestamp(letter.died_at, UTC),
        state=letter.state,
        reason=sanitize_line(letter.reason),
        task=sanitize_line(letter.task or ""),
        queue=sanitize_line(letter.queue),
        attempts=letter.attempts,
    )
    row.letter = letter
    return row


def apply_search(letters: DeadLetterService, text: str, wanted: LetterFilter) -> LetterFilter:
    """Narrow a filter by search text: a task ID, a dead letter's ID prefix, or part of a task name or a glob.

    A search by ID finds dead letters in any state, unless the user has selected a state.
    """
    text = text.strip()
    if not text:
        return wanted
    named = replace(wanted, states=None) if wanted.states == OPEN else wanted
    if letters.count(LetterFilter(task_id=text)):
        return replace(named, task_id=text)
    if _ID.match(text):
        try:
            return replace(named, ids=(letters.resolve_id_prefix(text.lower()),))
        except LetterError:
            pass  # it may still be part of a task's name
    return replace(wanted, task=text if set(text) & {"*", "?"} else f"*{text}*")


#: The maximum number of dead letters per action, so that the request does not time out.
AT_ONCE = 500
#: The batch size for writing admin log entries.
_LOGGED_AT_ONCE = 200
#: The maximum number of failures that are shown individually.
_WORDED_MAX = 5
_KINDS_MAX = 20
_NAME_CHARS_MAX = 80


@dataclass(frozen=True)
class LetterAdminAction:
    """An admin action on dead letters, with the text to display for it."""

    name: str
    verb: str
    done: str
    meaning: str
    press: Callable[[DeadLetterService, Sequence[str]], Outcome]


REPLAY = LetterAdminAction(
    "replay",
    "Replay",
    "Replayed",
    "Each task is sent to its original queue again, oldest first.",
    lambda letters, ids: letters.replay(ids),
)
DISCARD = LetterAdminAction(
    "discard",
    "Discard",
    "Discarded",
    "They are discarded permanently. You can still view them until they expire, but not replay them.",
    lambda letters, ids: letters.discard(ids),
)


def confirmed_letter_count(request: HttpRequest) -> int | None:
    """Return the number of dead letters that the user confirmed, or None before confirmation."""
    text = request.POST.get("confirmed", "")
    return int(text) if text.isascii() and text.isdigit() else None


def confirmation_page(
    admin: Any, request: HttpRequest, rows: LetterRows, action: LetterAdminAction
) -> HttpResponse | None:
    """Return the confirmation page for an action, or None if the selection is empty."""
    number = rows.count()
    if not number:
        admin.message_user(request, "These dead letters no longer exist.", messages.WARNING)
        return None
    now = min(number, AT_ONCE)
    context = {
        **admin.admin_site.each_context(request),
        "title": f"{action.verb} {format_letter_count(number)}?",
        "opts": admin.opts,
        "media": admin.media,
        "verb": action.verb,
        "meaning": action.meaning,
        "number": now,
        "letters": format_letter_count(now),
        "left": number - now,
        "limit": f"The oldest {now:,} are processed now. For the rest, repeat this or run"
        f" manage.py celeriac dead {action.name} --all.",
        "is_final": action is DISCARD,
        "kinds": _count_by_kind(rows),
        "fields": _submitted_form_fields(request),
    }
    return TemplateResponse(request, "admin/celeriac/letter/confirm.html", context)


def apply_action(
    admin: Any, request: HttpRequest, rows: LetterRows, action: LetterAdminAction, at_most: int = AT_ONCE
) -> None:
    """Apply an action to the rows, oldest first. Show the outcome and record it in the admin log."""
    ids = rows.ids()[::-1]
    try:
        with acting_as(Actor(request.user.get_username(), "admin")):
            outcome = action.press(get_dead_letter_service(), ids[: min(at_most, AT_ONCE)])
    except CeleriacError as error:
        admin.message_user(request, str(error), messages.ERROR)
        return
    for start in range(0, len(outcome.done), _LOGGED_AT_ONCE):
        logged = LetterFilter(ids=outcome.done[start : start + _LOGGED_AT_ONCE])
        LogEntry.objects.log_actions(
            request.user.pk, LetterRows(get_dead_letter_service(), logged), CHANGE, f"{action.done}."
        )
    if outcome.done:
        left = len(ids) - len(outcome.done) - len(outcome.failed)
        more = f" {left:,} left." if left else ""
        admin.message_user(
            request, f"{action.done} {format_letter_count(len(outcome.done))}.{more}", messages.SUCCESS
        )
    for failure in outcome.failed[:_WORDED_MAX]:
        admin.message_user(request, sanitize_text(failure.error), messages.ERROR)
    if len(outcome.failed) > _WORDED_MAX:
        rest = len(outcome.failed) - _WORDED_MAX
        admin.message_user(request, f"… and {rest:,} more failed.", messages.ERROR)


def format_letter_count(number: int) -> str:
    """Format a count, such as "3 dead letters"."""
    return "1 dead letter" if number == 1 else f"{number:,} dead letters"


def _count_by_kind(rows: LetterRows) -> list[tuple[str, ...]]:
    """Return (count, task, reason, queue) for each kind of dead letter, most frequent first."""
    counts: dict[tuple[str, str, str], int] = {}
    for group in rows.counts():
        key = (group.task or "a message that names no task", group.reason, group.queue)
        counts[key] = counts.get(key, 0) + group.letters
    lines: list[tuple[str, ...]] = [
        (f"{number:,}", *(str(Truncator(part).chars(_NAME_CHARS_MAX)) for part in parts))
        for parts, number in sorted(counts.items(), key=lambda item: -item[1])
    ]
    more = len(lines) - _KINDS_MAX
    return lines[:_KINDS_MAX] + ([(f"… and {more:,} other kinds",)] if more > 0 else [])


def _submitted_form_fields(request: HttpRequest) -> Iterable[tuple[str, str]]:
    """Yield the submitted form fields, which the confirmation form submits again."""
    across = request.POST.get("select_across") == "1"
    for name, values in request.POST.lists():
        if name == "csrfmiddlewaretoken":
            continue
        # With "select all", the individual checkboxes are redundant and could exceed Django's limit of 1,000 fields.
        submitted = values[:1] if across and name == ACTION_CHECKBOX_NAME else values
        yield from ((name, value) for value in submitted)
