"""The description of a task that may be pending, dead and recorded at the same time."""

from collections.abc import Mapping, Sequence

from celeriac.control.explaining.explanation import Explanation
from celeriac.control.explaining.results import BackendResult
from celeriac.control.explaining.verdict import error_as_clause
from celeriac.control.history import lifecycle_state
from celeriac.message.description import TaskDescription
from celeriac.pending import PendingTask
from celeriac.pending.states import LIFECYCLE, UNFINISHED, state_word
from celeriac.records import Letter, RunRecord
from celeriac.redaction import error_line
from celeriac.units import format_local_time

#: The result backend has one state for each of these pairs.
_SAME_OUTCOME = {"dead": "failed", "expired": "revoked"}


def describe_task(
    pending: PendingTask | None, letter: Letter | None, run: RunRecord | None
) -> TaskDescription:
    """Describe a task by its newest message. The history fills in what that lacks."""
    message = pending.described if pending else None
    sources = (run.described if run else None, message or (letter.described if letter else None))
    return TaskDescription(
        **{name: value for source in sources if source for name, value in source.known_fields().items()}
    )


def format_facts(described: TaskDescription) -> dict[str, str]:
    """Return the facts of a description as labels and text."""
    return {name.replace("_", " "): str(value) for name, value in described.facts().items()}


def describe_disagreement(
    state: str | None, result: BackendResult, run: RunRecord | None, letters: Sequence[Letter]
) -> str | None:
    """Name the stores in which a task has ended differently. One that is only behind does not disagree."""
    reported = {"the result backend": state_word(result.state), "the history": run and lifecycle_state(run)}
    if state is None or "merged" in reported.values():
        return None
    # A replay does not remove the earlier failure.
    expected = {_SAME_OUTCOME.get(state, state), "failed" if letters else None, *UNFINISHED}
    others = [
        f"{store} has it as {other}"
        for store, other in reported.items()
        if other and other in LIFECYCLE and _SAME_OUTCOME.get(other, other) not in expected
    ]
    return f"Its state is {state}, but {' and '.join(others)}." if others else None


def readable_facts(explanation: Explanation, sentence: str, facts: Mapping[str, str]) -> dict[str, str]:
    """Return a task's state, followed by the facts that repeat neither it nor `sentence`. JSON has them all."""
    shown = dict(facts)
    state, reason = explanation.state, shown.pop("blocked", None)
    shown.pop("history", None)
    if state_word(shown.get("result", "")) in LIFECYCLE or "progress" in shown:
        shown.pop("result", None)
    if error_as_clause(shown.get("error", "")) in sentence:
        shown.pop("error", None)
    else:
        shown["error"] = error_line(shown["error"])
    if "retrying since" in shown:
        shown["first retry"] = shown.pop("retrying since")
    command = explanation.command
    if command and command.shows == "letter" and shown.pop(f"letter {command.id}", None):
        shown["died"] = format_local_time(explanation.letters[command.id])
    if state is None:
        return shown
    seen = "last seen " if explanation.verdict in ("lost-sight", "unknown") else ""
    return {"state": seen + state + (f" ({reason})" if reason else ""), **shown}
