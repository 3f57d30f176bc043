"""The exact call of a task, which a worker reports so that an operator can run the task again.

A call is reported only if it reveals nothing that the task's history would hide.
"""

import ast
from collections.abc import Iterable
from typing import Any, NamedTuple

from celery.utils.saferepr import saferepr
from kombu.utils import json as kombu_json
from kombu.utils.encoding import str_to_bytes

from celeriac.flow.identity import key_from_task_arguments
from celeriac.message import TaskMessage, stubs, wire
from celeriac.message.received import NESTED
from celeriac.plan.tables.tasks import Arguments
from celeriac.redaction import redacted, redacted_values

CALL_CHARS_MAX = 8 * 1024
#: Larger messages are not examined. A body also contains the rest of the task's workflow.
_BODY_BYTES_MAX = 64 * 1024
#: Headers that describe one delivery, workflow or trace. A copy of the task gets its own.
_DELIVERY_HEADERS = frozenset(
    {
        *("lang", "task", "id", "eta", "expires", "retries", "root_id", "parent_id", "group", "group_index"),
        *("argsrepr", "kwargsrepr", "origin", "replaced_task_nesting", "compression", "redelivered"),
        *(
            "periodic_task_name",
            "x-death",
            "x-delivery-count",
            "x-acquired-count",
            "traceparent",
            "tracestate",
            "baggage",
        ),
        # These become options.
        *("timelimit", "shadow", "ignore_result"),
    }
)
_DELIVERY_HEADER_PREFIXES = (*wire.PREFIXES, "x-first-death-", "x-last-death-", "sentry-", "x-datadog-")
_PUBLIC_HEADERS = wire.SET_BY_APPLICATION | wire.OCCURRENCE
_json: Any = kombu_json


class ExactCall(NamedTuple):
    """The arguments that a task received, and the options of `apply_async` that reproduce its message."""

    args: list[Any]
    kwargs: dict[str, Any]
    options: dict[str, Any]

    @property
    def has_private_options(self) -> bool:
        """Whether the options carry application data, which only `arguments = "full"` allows to be stored."""
        return "key" in self.options or not _PUBLIC_HEADERS.issuperset(self.options.get("headers", ()))


def encode_call(request: Any, allowed: Arguments) -> str | None:
    """Return the call of a Celery request as JSON, or None if it must not be recorded or cannot be reproduced."""
    message, headers = request.message, request.message.headers
    if (
        allowed == "none"
        or stubs.has_stored_body(headers)
        or message.content_type != "application/json"
        or TaskMessage(headers=headers).calls is not None
    ):
        return None
    args, kwargs = request.args, request.kwargs
    if len(message.body) > _BODY_BYTES_MAX or (allowed != "full" and _contains_text((args, kwargs))):
        return None
    # A sender hides arguments by replacing these two headers. Celery also shortens them.
    if _is_shown_with_omissions(message) or not (
        _is_shown_in_full(headers.get("kwargsrepr"), kwargs)
        and _is_shown_in_full(headers.get("argsrepr"), tuple(args), args)
    ):
        return None
    call = ExactCall(args, kwargs, _options_of_request(request))
    if allowed != "full" and call.has_private_options:
        return None
    try:
        text: str = _json.dumps(call)
    except TypeError, ValueError, RecursionError:
        return None
    has_secret = redacted(text) != text or redacted_values(call) != list(call)
    return None if has_secret or len(text) > CALL_CHARS_MAX else text


def decode_call(text: str) -> ExactCall | None:
    """Return the call that `encode_call` wrote, or None if the text is anything else."""
    try:
        match _json.loads(text):
            case [list(args), dict(kwargs), dict(options)] if isinstance(options.get("headers", {}), dict):
                return ExactCall(args, kwargs, options)
    except ValueError, TypeError, KeyError, ArithmeticError, RecursionError:
        pass
    return None


def _contains_text(values: Iterable[object]) -> bool:
    """Return whether there is a string at any depth, other than a dictionary's key."""
    pending = list(values)
    while pending:
        value = pending.pop()
        if isinstance(value, str):
            return True
        if isinstance(value, dict):
            pending += value.values()
        elif isinstance(value, list | tuple):
            pending += value
    return False


def _is_shown_with_omissions(message: Any) -> bool:
    """Recognize most shortened arguments without formatting them, which is slow for large ones."""
    shown = f"{message.headers.get('argsrepr')} {message.headers.get('kwargsrepr')}"
    return "..." in shown and b"..." not in bytes(str_to_bytes(message.body))


def _is_shown_in_full(shown: object, *forms: object) -> bool:
    for form in forms:
        if shown == (written := repr(form)):
            return True
    # The checks below are slow, and Celery marks what it has left out.
    if str(shown).count("...") > written.count("..."):
        return False
    # Celery's own format differs from `repr` in how it quotes strings.
    if any(shown == saferepr(form, maxlevels=0) for form in forms):
        return True
    # The sender formatted tuples and numeric keys before JSON turned them into lists and strings.
    try:
        return len(str(shown)) <= CALL_CHARS_MAX and bool(
            _json.dumps(ast.literal_eval(str(shown))) == _json.dumps(forms[0])
        )
    except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
        return False


def _headers_of_call(headers: dict[str, Any]) -> dict[str, Any]:
    """Return the headers that the application has added, without those of the delivery and its trace."""
    found = {
        name: value
        for name, value in headers.items()
        if name not in _DELIVERY_HEADERS
        and (name in _PUBLIC_HEADERS or not name.startswith(_DELIVERY_HEADER_PREFIXES))
        and (value or name not in ("stamps", "stamped_headers"))
    }
    if isinstance(found.get(NESTED), dict):
        nested = _headers_of_call(found.pop(NESTED))
        # Sentry copies the other headers into this one, and will do so again.
        if not nested.items() <= found.items():
            found[NESTED] = nested
    return found


def _options_of_request(request: Any) -> dict[str, Any]:
    headers: dict[str, Any] = request.message.headers
    time_limit, soft_time_limit = headers.get("timelimit") or (None, None)
    options = {
        "headers": _headers_of_call(headers),
        "priority": request.message.properties.get("priority"),
        "time_limit": time_limit,
        "soft_time_limit": soft_time_limit,
        "shadow": headers.get("shadow"),
        "ignore_result": headers.get("ignore_result"),
    }
    if (key := TaskMessage(headers=headers).key) and key != key_from_task_arguments(
        request.task, request.args, request.kwargs
    ):
        options["key"] = key
    return {name: value for name, value in options.items() if value}
