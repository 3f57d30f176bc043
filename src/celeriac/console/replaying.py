"""How the console asks before it replays a dead letter that has warnings.

Its forms send `skip_warned`, unless they have shown the warnings. So a page that is out of date, or that cannot know
which letters an action will select, never replays such a letter unasked.
"""

from __future__ import annotations

from celeriac.console.context import ConsoleContext, ReadResult
from celeriac.console.page import PageRequest
from celeriac.control.deadletters.warnings import ReplayWarning
from celeriac.control.letters import Skips
from celeriac.records import LetterFilter

SKIP_WARNED_FIELD = {"skip_warned": "If true, do not replay a task that has warnings, such as an errback."}
#: A page checks this many of its newest dead letters.
CHECKED_LETTERS = 100


def skips_of_bulk_replay(request: PageRequest) -> Skips:
    """Return the letters that a request for a bulk replay leaves waiting."""
    return "warned" if request.bool_parameter("skip_warned") else "superseded"


def read_replay_warnings(context: ConsoleContext, wanted: LetterFilter) -> ReadResult[list[ReplayWarning]]:
    """Return the warnings of the newest matching dead letters, as if they were replayed together."""

    def read() -> list[ReplayWarning]:
        ids = [letter.id for letter in context.letters.page_for_list(wanted, CHECKED_LETTERS)]
        return context.letters.select_for_replay(ids, "nothing").warnings

    return context.cached_read(("replay warnings", wanted), read, ttl_s=3.0)
