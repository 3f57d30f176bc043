"""An adopted application with one task for each feature. `LIBRARY` chooses what else hooks into Celery."""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import celery
import sentry_sdk
import typical

import celeriac
from celeriac.errors import NotNow

FOLDER = Path(__file__).parent
LIBRARY = os.environ["LIBRARY"]
app_class, options = celery.Celery, {"task_cls": typical.TenantTask}

if LIBRARY == "sentry":
    typical.RecordingTransport.path = FOLDER / "sentry.jsonl"
    typical.start_sentry(traces_sample_rate=1.0)
    celery.signals.before_task_publish.connect(typical.add_trace_header)
elif LIBRARY == "ddtrace":
    import ddtrace

    ddtrace.patch(celery=True)
elif LIBRARY == "opentelemetry":
    from opentelemetry import trace
    from opentelemetry.instrumentation.celery import CeleryInstrumentor
    from opentelemetry.sdk.trace import TracerProvider

    trace.set_tracer_provider(TracerProvider())
    CeleryInstrumentor().instrument()
elif LIBRARY == "tenant_schemas_celery":
    import django
    from django.db import connection
    from tenant_schemas_celery.app import CeleryApp

    django.setup()
    app_class, options = CeleryApp, {}

app = app_class("shop", **options)
app.conf.update(task_track_started=True, result_serializer=os.environ["RESULT_SERIALIZER"])
app.conf.result_accept_content = [app.conf.result_serializer]
celeriac.adopt(app, FOLDER / "celeriac.toml")


@contextmanager
def request_of(tenant: str) -> Iterator[None]:
    """Act as a traced web request of one tenant."""
    typical.TENANT.set(tenant)
    if LIBRARY == "tenant_schemas_celery":
        connection.set_schema(tenant)
    if LIBRARY == "ddtrace":
        span = ddtrace.tracer.trace("request")
    elif LIBRARY == "opentelemetry":
        span = trace.get_tracer("shop").start_as_current_span("request")
    else:
        sentry_sdk.new_trace()
        span = sentry_sdk.start_span(name="request")
    with span:
        note("request")
        yield


def trace_id() -> str:
    if LIBRARY == "ddtrace":
        return str(ddtrace.tracer.current_span().trace_id)
    if LIBRARY == "opentelemetry":
        return str(trace.get_current_span().get_span_context().trace_id)
    return sentry_sdk.get_traceparent().partition("-")[0] if LIBRARY == "sentry" else ""


def note(what: str, value: Any = None) -> int:
    """Record an action, with its tenant and its trace. Return how often that tenant has taken it."""
    tenant = connection.schema_name if LIBRARY == "tenant_schemas_celery" else typical.TENANT.get()
    with (FOLDER / "notes").open("a") as file:
        file.write(json.dumps([what, tenant, value, trace_id()]) + "\n")
    return sum(json.loads(line)[:2] == [what, tenant] for line in (FOLDER / "notes").read_text().splitlines())


def recording(name: str) -> Any:
    def record(value: Any = None) -> None:
        note(name, value)

    return app.task(record, name=f"shop.{name}")


limited, debounced, replaced, batched, child = map(
    recording, ("limited", "debounced", "replaced", "batched", "child")
)


@app.task(name="shop.large")
def large(text: str) -> None:
    note("large", len(text))


@app.task(name="shop.deferred")
def deferred() -> None:
    if note("deferred") == 1:
        raise NotNow("SHOP-001", "the supplier is busy", wait=timedelta(milliseconds=100))


@app.task(name="shop.retried", bind=True)
def retried(self: Any) -> None:
    attempt = note("retried")
    if attempt == 1:
        raise ConnectionError
    if attempt == 2:
        raise self.retry(countdown=0)


@app.task(name="shop.resumable")
def resumable() -> None:
    celeriac.step("charge", note, "charged")
    celeriac.sleep("settle", "100ms")
    celeriac.call("child", child.s())
    note("shipped")


@app.task(name="shop.failing")
def failing() -> None:
    note("failing")
    if not (FOLDER / "repaired").exists():
        raise ValueError("declined")


if LIBRARY == "celery_singleton":
    from celery_singleton import Singleton

    @app.task(name="shop.singleton", base=Singleton)
    def singleton() -> None:
        if note("singleton") == 1:
            raise ConnectionError


def send_everything(tenant: str) -> list[Any]:
    with request_of(tenant):
        results = [task.delay() for task in (deferred, retried, resumable, failing)]
        results.append(large.delay("x" * 200_000))
        for task in (limited, debounced, replaced, batched):
            results += [task.delay({"account": 7, "version": number}) for number in range(3)]
        return results
