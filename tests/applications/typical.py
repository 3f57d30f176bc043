"""The typical application: Sentry, a tracer that nests its header, structlog, and a base class that carries a tenant.

A project gets a copy of this module, so it imports nothing from the tests.
"""

import json
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Any

import billiard.pool
import celery
import celery.app.trace
import celery.beat
import kombu
import sentry_sdk
import structlog
from celery import signals
from sentry_sdk.integrations.celery import CeleryIntegration
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration

TENANT: ContextVar[str | None] = ContextVar("tenant", default=None)
#: What Sentry has sent, as pairs of a kind and a payload.
SENTRY_ITEMS: list[tuple[str, Any]] = []
#: What Sentry's integration replaces.
_WRAPPED = (
    (celery.app.trace, "build_tracer"),
    (celery.Task, "apply_async"),
    (celery.Celery, "send_task"),
    (celery.beat.Scheduler, "apply_entry"),
    (billiard.pool.Worker, "workloop"),
    (kombu.Producer, "publish"),
)


class RecordingTransport(sentry_sdk.transport.Transport):
    path: Path | None = None

    def capture_envelope(self, envelope: Any) -> None:
        for item in envelope.items:
            SENTRY_ITEMS.append((item.type, item.payload.json))
            if self.path is not None:
                with self.path.open("a") as file:
                    file.write(json.dumps(SENTRY_ITEMS.pop(), default=str) + "\n")


class FormattingHandler(logging.Handler):
    """Formats each line, and lets an error fail the task that logged it."""

    def emit(self, record: logging.LogRecord) -> None:
        assert json.loads(self.format(record))["next_token"] == "abc"


_handler = FormattingHandler()
_handler.setFormatter(structlog.stdlib.ProcessorFormatter(processor=structlog.processors.JSONRenderer()))
_logger = logging.Logger("typical")
_logger.addHandler(_handler)
log = structlog.wrap_logger(_logger, [structlog.stdlib.ProcessorFormatter.wrap_for_formatter]).bind(
    next_token="abc"
)


class TenantTask(celery.Task):
    """Passes the current tenant to the tasks that it sends."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        token = TENANT.set(self.request.get("tenant") or TENANT.get())
        try:
            return super().__call__(*args, **kwargs)
        finally:
            TENANT.reset(token)

    def apply_async(self, *args: Any, **options: Any) -> Any:
        log.info("sending", task=self.name)
        if tenant := TENANT.get():
            options["headers"] = {"tenant": tenant, **(options.get("headers") or {})}
        return super().apply_async(*args, **options)

    def on_failure(self, *args: Any, **kwargs: Any) -> None:
        log.info("failed", task=self.name)
        super().on_failure(*args, **kwargs)


def add_trace_header(headers: dict[str, Any], **_: Any) -> None:
    """Do what ddtrace does when it traces across processes."""
    headers.setdefault("headers", {})["x-datadog-trace-id"] = "1"


def start_sentry(*, monitor_beat_tasks: bool = False, **options: Any) -> None:
    # The other integrations would patch the test's own process, and import every framework that is installed.
    sentry_sdk.init(
        dsn="http://public@127.0.0.1/1",
        transport=RecordingTransport,
        release="test",
        default_integrations=False,
        auto_enabling_integrations=False,
        auto_session_tracking=False,
        enable_backpressure_handling=False,
        integrations=[
            CeleryIntegration(monitor_beat_tasks=monitor_beat_tasks),
            LoggingIntegration(event_level=logging.ERROR),  # the default before 3.0
            DedupeIntegration(),
        ],
        **options,
    )


@cache
def _sentry_wrappers() -> list[Any]:
    """Sentry patches Celery only once in a process, so keep its wrappers for the next test."""
    start_sentry()
    return [getattr(owner, name) for owner, name in _WRAPPED]


@contextmanager
def libraries(**sentry_options: Any) -> Iterator[None]:
    """Hook the libraries into Celery in this process, and leave Celery as it was afterwards."""
    originals = [getattr(owner, name) for owner, name in _WRAPPED]
    _set_wrapped(_sentry_wrappers())
    start_sentry(**sentry_options)
    signals.before_task_publish.connect(add_trace_header)
    try:
        yield
    finally:
        signals.before_task_publish.disconnect(add_trace_header)
        sentry_sdk.get_client().close()
        sentry_sdk.get_global_scope().set_client(None)
        SENTRY_ITEMS.clear()
        _set_wrapped(originals)


def _set_wrapped(values: list[Any]) -> None:
    for (owner, name), value in zip(_WRAPPED, values, strict=True):
        setattr(owner, name, value)


def is_active() -> bool:
    """Return whether the libraries are in use in this process."""
    return sentry_sdk.get_client().get_integration(CeleryIntegration) is not None


def adapt(app: Any) -> None:
    """Give an app the base class and the settings, if the libraries are in use."""
    if is_active():
        app.Task = type("Task", (TenantTask, app.Task), {"track_started": True})


def set_up_project(**sentry_options: Any) -> None:
    """Make this process, and the app whose tasks it is importing, the typical application."""
    RecordingTransport.path = Path(__file__).with_name("sentry.jsonl")
    start_sentry(**sentry_options)
    signals.before_task_publish.connect(add_trace_header)
    adapt(celery.current_app._get_current_object())
