"""Keeps an encrypted task's error messages out of every span of the OpenTelemetry SDK, whoever has started it.

The SDK has no public hook that can change a span before it is exported, so three methods of its `Span` are wrapped.
"""

import sys
from functools import cache
from typing import Any

from celery import signals

from celeriac.plan import Plan
from celeriac.security.hiding import HIDDEN, hide_error, hide_traceback, is_encrypted_task_running

#: OpenTelemetry's Celery instrumentation puts the exception of a retry here.
_RETRY_REASON = "celery.retry.reason"


def seal_spans(plan: Plan) -> None:
    """Wrap the SDK before the first task that follows its import, if the plan can encrypt."""
    signals.task_prerun.disconnect(_wrap_imported_sdk)
    if plan.security.keys:
        signals.task_prerun.connect(_wrap_imported_sdk, weak=False)


def _wrap_imported_sdk(**_: object) -> None:
    if span_class := getattr(sys.modules.get("opentelemetry.sdk.trace"), "Span", None):
        _wrap_span_class(span_class)


@cache
def _wrap_span_class(span_class: Any) -> None:
    add_event = span_class.add_event
    set_status = span_class.set_status
    set_attribute = span_class.set_attribute

    def add_sealed_event(span: Any, name: str, attributes: Any = None, timestamp: int | None = None) -> None:
        if name == "exception" and attributes and is_encrypted_task_running():
            message = f"{attributes.get('exception.type', '')}{HIDDEN}"
            stack = hide_traceback(str(attributes.get("exception.stacktrace", "")), message)
            attributes = {**attributes, "exception.message": message, "exception.stacktrace": stack}
        add_event(span, name, attributes, timestamp)

    def set_sealed_status(span: Any, status: Any, description: str | None = None) -> None:
        if is_encrypted_task_running():
            status = getattr(status, "status_code", status)
            description = HIDDEN if status.name == "ERROR" else None
        set_status(span, status, description)

    def set_sealed_attribute(span: Any, key: str, value: object) -> None:
        if key == _RETRY_REASON and is_encrypted_task_running():
            value = hide_error(value)
        set_attribute(span, key, value)

    span_class.add_event = add_sealed_event
    span_class.set_status = set_sealed_status
    span_class.set_attribute = set_sealed_attribute
