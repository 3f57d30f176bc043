"""Runs tasks as a worker does, with a result buffer that only the test flushes."""

import threading

import pytest
from celery import Celery
from celery.app.trace import build_tracer

from celeriac.backends import base, chords, postgres, sql
from celeriac.backends.buffer import ResultBuffer
from celeriac.backends.redis import backend as redis_backend


def install_manual_buffer(monkeypatch: pytest.MonkeyPatch) -> ResultBuffer:
    buffer = ResultBuffer(clock=lambda: 0.0)
    buffer._flusher = threading.current_thread()
    for module in (base, chords, postgres, redis_backend, sql):
        monkeypatch.setattr(module, "BUFFER", buffer)
    buffer.begin()
    return buffer


def run_in_worker(app: Celery, name: str, task_id: str, **request: object) -> object:
    """Run a task through Celery's tracer, as a worker does, and return its value."""
    request = {
        "id": task_id,
        "called_directly": False,
        "delivery_info": {"routing_key": "default"},
        **request,
    }
    return build_tracer(name, app.tasks[name], app=app)(task_id, (), {}, request).retval


def next_step(app: Celery, *args: object, **options: object) -> list[dict]:
    step = app.tasks["echo"].si(*args).set(**options)
    step.freeze()
    return [dict(step)]
