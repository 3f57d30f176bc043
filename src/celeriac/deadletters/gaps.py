"""Placeholders that stand in for the results of lost header tasks in the arguments of a chord's body."""

import json
from collections.abc import Callable, Iterator
from typing import Any

from celery import states
from kombu.utils import json as kombu_json
lazy from celery import Celery

from celeriac.deadletters.call import DecodedCall, load_letter_call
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
    missing = dict.fromkeys(_task_ids_of_placeholders([call.args, call.kwargs]))
    if not missing:
        return letter
    results = {
        task_id: meta["result"] for task_id in missing if (meta := _result_meta_if_succeeded(app, task_id))
    }
    absent = [task_id for task_id in missing if task_id not in results]
    if absent:
        raise _missing_results_error(letter, call, absent)
    value_of: Callable[[str], Any] = lambda task_id: json.loads(kombu_json.dumps(results[task_id]))  # noqa: E731
    change = CallEdit(
        args=_replace_placeholders(call.args, value_of), kwargs=_replace_placeholders(call.kwargs, value_of)
    )
    return edit_letter_call(letter, change, app)


def _result_meta_if_succeeded(app: Celery, task_id: str) -> dict[str, Any] | None:
    meta: dict[str, Any] = app.backend.get_task_meta(task_id)
    return meta if meta["status"] == states.SUCCESS else None


def _missing_results_error(letter: Letter, call: DecodedCall, absent: list[str]) -> LetterError:
    listed = ", ".join(absent[:_MAX_LISTED_IDS])
    others = f" and {len(absent) - _MAX_LISTED_IDS} others" if len(absent) > _MAX_LISTED_IDS else ""
    path = next(_find_placeholder_paths({"args": call.args, "kwargs": call.kwargs}, absent[0]))
    return LetterError(
        "LETTER-021",
        f"dead letter {letter.id} is missing the results of {listed}{others}.",
        fix=f"run these tasks again under their ids (send_task(…, task_id={absent[0]!r})), or set the value: "
        f"celeriac dead edit {shell_quote(letter.id[:8])} --set {path}=VALUE",
    )


def _is_placeholder(value: object) -> bool:
    return isinstance(value, dict) and len(value) == 1 and isinstance(value.get(_PLACEHOLDER_KEY), str)


def _task_ids_of_placeholders(value: Any) -> Iterator[str]:
    if _is_placeholder(value):
        yield value[_PLACEHOLDER_KEY]
    elif isinstance(value, dict | list):
        items = value.values() if isinstance(value, dict) else value
        for item in items:
            yield from _task_ids_of_placeholders(item)


def _find_placeholder_paths(value: Any, task_id: str) -> Iterator[str]:
    """Yield the paths of a task's placeholders, in the form that `celeriac dead edit` accepts."""
    if value == missing_result_placeholder(task_id):
        yield ""
    elif isinstance(value, dict | list):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        for name, item in items:
            yield from (f"{name}.{path}".rstrip(".") for path in _find_placeholder_paths(item, task_id))


def _replace_placeholders(value: Any, value_of: Callable[[str], Any]) -> Any:
    if _is_placeholder(value):
        return value_of(value[_PLACEHOLDER_KEY])
    if isinstance(value, dict):
        return {name: _replace_placeholders(item, value_of) for name, item in value.items()}
    return [_replace_placeholders(item, value_of) for item in value] if isinstance(value, list) else value
