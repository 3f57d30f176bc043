"""Tells a user whose action has come too late who has acted first. The audit log has the answer."""

import re
import time
from contextlib import suppress

from celeriac.console.context import ConsoleContext
from celeriac.console.page import ActionResult, ActionRoute, PageRequest
from celeriac.console.pages.task_data import find_task_dead_letters
from celeriac.control.access.audit import read_audit_log
from celeriac.errors import CeleriacError
from celeriac.records import AuditEntry
from celeriac.redaction import sanitize_line
from celeriac.units import format_elapsed_seconds, truncate

_ENTRIES_READ = 200
_TARGET_MAX_CHARS = 100
#: How recent an action of the same kind must be, if its entry cannot name the subject.
_RECENT_S = 600.0
#: The kinds of subject that an entry names unless it is about a bulk action. Other ids in paths are opaque.
_NAMED = re.compile(r"(task|letter|schedule|queue) \S")
_NAMED_PARAMETERS = frozenset({"task", "schedule", "queue"})
#: The actions that can overtake another.
_DONE = {
    "replay": "replayed",
    "edit": "edited",
    "discard": "discarded",
    "cancel": "cancelled",
    "tell": "reported",
    "skip": "skipped",
    "unskip": "undid the skips of",
    "pause": "paused",
    "resume": "resumed",
    "reset": "closed",
    "schedule": "changed",
}


def run_and_explain(action: ActionRoute, context: ConsoleContext, request: PageRequest) -> ActionResult:
    """Run an action. If its subject has changed, add to its result or its error who has done what."""
    began_at = time.time()
    try:
        result = action.run(context, request)
    except CeleriacError as error:
        has_changed = error.is_outdated or error.is_not_found
        if has_changed and (sentence := _describe_earlier_action(context, action, request, began_at)):
            error.ending_with(sentence)
        raise
    if result.is_outdated and (sentence := _describe_earlier_action(context, action, request, began_at)):
        return result._replace(message=f"{result.message} {sentence}")
    return result


def _describe_earlier_action(
    context: ConsoleContext, action: ActionRoute, request: PageRequest, before: float
) -> str | None:
    with suppress(CeleriacError):  # The action's own outcome matters more.
        entries = [
            entry
            for entry in read_audit_log(context.plan, _ENTRIES_READ)
            if entry.verb in _DONE and entry.at < before and not entry.failed
        ]
        if action.permission == "schedule":  # A pause or a skip does not conflict with an edit.
            entries = [entry for entry in entries if entry.verb == "schedule"]
        subjects = _name_subjects(context, request)
        found = [entry for entry in entries if any(_names(entry, subject) for subject in subjects)]
        found = found or [entry for entry in entries if _may_cover(entry, action, request)]
        if found:
            return _describe(found[0], context.privacy_rules_for(request.actor).visible(found[0]).about)
    return None


def _name_subjects(context: ConsoleContext, request: PageRequest) -> list[str]:
    subjects = [f"{kind} {name}" for kind, name in request.path.items()]
    if task_id := request.path.get("task"):
        subjects += (f"letter {letter.id}" for letter in find_task_dead_letters(context, task_id, task_id))
    if name := request.form.get("name", "").strip():
        subjects.append(f"{request.form.get('kind', 'schedule')} {name}")
    return subjects


def _names(entry: AuditEntry, subject: str) -> bool:
    return re.search(rf"\b{re.escape(subject)}([,;]|$)", f"{entry.about}; {entry.outcome}") is not None


def _may_cover(entry: AuditEntry, action: ActionRoute, request: PageRequest) -> bool:
    """Return whether an entry that names no subject of a request is a bulk action, or has an opaque target."""
    if entry.verb != action.permission or time.time() - entry.at > _RECENT_S:
        return False
    if entry.verb in ("replay", "discard", "cancel"):
        return not _NAMED.match(entry.about)
    if entry.verb == "tell":  # The command does not know which tasks it releases.
        return entry.via == "cli" and entry.about.split()[1:2] == [request.form.get("event")]
    return bool(request.path) and _NAMED_PARAMETERS.isdisjoint(request.path)


def _describe(entry: AuditEntry, target: str) -> str:
    done = _DONE[entry.verb]
    if entry.verb == "schedule" and entry.outcome in ("created", "deleted"):
        done = entry.outcome
    elif entry.verb == "skip" and entry.about.startswith("schedule "):
        done = "skipped a run of"
    elapsed = format_elapsed_seconds(time.time() - entry.at)
    return f"User {entry.who} {done} {truncate(sanitize_line(target), _TARGET_MAX_CHARS)} {elapsed} ago."
