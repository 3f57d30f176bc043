"""Placeholders that stand in for the results of lost header tasks in the arguments of a chord's body."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

from celery import states
from kombu.utils import json as kombu_json
lazy from celery import Celery

from celeriac.deadletters.call import load_letter_call
from celeriac.deadletters.edit import CallEdit, edit_letter_call
from celeriac.errors import LetterError
from celeriac.records import Letter
from celeriac.redaction import shell_quote

#: The reason of dead letters that contain placeholders.
INCOMPLETE = "incomplete"
_PLACEHOLDER_KEY = "celeriac-missing"
_MAX_LISTED_IDS = 10


def missing_result_placeholder(task_id: str) -> dict[str, str]:
    """Return the placeholder for a task's result."""
    return {_PLACEHOLDER_KEY: task_id}


def fill_in_missing_chord_results(letter: Letter, app: Celery) -> Letter:
    """Return the letter with its placeholders replaced by the results that are now available.

    Raises:
        LetterError: If a task still has no successful result.
        PayloadError: If the call is stored, and cannot be loaded.
    """
    if letter.reason != INCOMPLETE:
        return letter
    call = load_letter_call(letter, app)
    paths: dict[str, str] = {}
    for task_id, path in (*_find_placeholders(call.args, "args"), *_find_placeholders(call.kwargs, "kwargs")):
        paths.setdefault(task_id, path)
    if not paths:
        return letter
    stored = {task_id: app.backend.get_task_meta(task_id) for task_id in paths}
    results = {
        task_id: meta["result"] for task_id, meta in stored.items() if meta["status"] == states.SUCCESS
    }
    if absent := [task_id for task_id in paths if task_id not in results]:
        raise _missing_results_error(letter, absent, paths[absent[0]])
    change = CallEdit(
        args=_replace_placeholders(call.args, results), kwargs=_replace_placeholders(call.kwargs, results)
    )
    return edit_letter_call(letter, change, app)


def _missing_results_error(letter: Letter, absent: list[str], path: str) -> LetterError:
    listed = ", ".join(absent[:_MAX_LISTED_IDS])
    others = f" and {len(absent) - _MAX_LISTED_IDS} others" if len(absent) > _MAX_LISTED_IDS else ""
    return LetterError(
        "LETTER-021",
        f"dead letter {letter.id} is missing the results of {listed}{others}.",
        fix=f"run these tasks again under their ids (send_task(…, task_id={absent[0]!r})), or set the value: "
        f"celeriac dead edit {shell_quote(letter.id[:8])} --set {path}=VALUE",
    )


def _awaited_task(value: object) -> str | None:
    """Return the id of the task for whose result a value stands, or None if it is no placeholder."""
    task_id = value.get(_PLACEHOLDER_KEY) if isinstance(value, dict) and len(value) == 1 else None
    return task_id if isinstance(task_id, str) else None


def _find_placeholders(value: object, path: str) -> Iterator[tuple[str, str]]:
    """Yield the task id of each placeholder, and its path in the form that `celeriac dead edit` accepts."""
    if (task_id := _awaited_task(value)) is not None:
        yield task_id, path
    elif isinstance(value, dict | list):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        for name, item in items:
            yield from _find_placeholders(item, f"{path}.{name}")


def _replace_placeholders(value: Any, results: Mapping[str, object]) -> Any:
    if (task_id := _awaited_task(value)) is not None:
        return json.loads(kombu_json.dumps(results[task_id]))
    if isinstance(value, dict):
        return {name: _replace_placeholders(item, results) for name, item in value.items()}
    if isinstance(value, list):
        return [_replace_placeholders(item, results) for item in value]
    return value
