"""Celery's result backend with public names for its inner steps, the same ones on Celery 5.6 and 5.7.

Celery 5.6 tries again only when it stores or reads a result, by loops of its own, and does not compress results. Here
it does both as 5.7 does, in the same format.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import cached_property, partial
from typing import Any

from celery import states
from celery.app.task import Context
from celery.backends import base as stock
from celery.exceptions import BackendGetMetaError, BackendStoreError
from celery.utils.time import get_exponential_backoff_interval
from kombu import compression

from celeriac.compat import json
from celeriac.compat.sources import may_be_fast

COPIED = {"celery.backends.base:Backend._get_result_meta": ("b3c23555f12a", "11f97bbe5a52")}

#: stands before a compressed result, whose format follows it up to a NUL
_COMPRESSED = b"\0celery-compressed\0"


def compressed(payload: Any, method: str) -> bytes:
    """Return an encoded result compressed by a method of kombu's registry, and marked with it."""
    body, content_type = compression.compress(payload, method)
    return b"".join((_COMPRESSED, content_type.encode(), b"\0", body))


class _Celery56(stock.Backend):
    """What the backend of Celery 5.6 lacks."""

    compression = None
    _store_result: Any
    _get_task_meta_for: Any

    def _ensure_retryable(
        self,
        func: Callable[..., Any],
        *args: Any,
        fallback_exc: Callable[[str], Exception] | None = None,
        fallback_msg: str = "",
        max_retries: int | None = None,
        **kwargs: Any,
    ) -> Any:
        most = self.max_retries if max_retries is None else max_retries
        tries = 0
        while True:
            try:
                return func(*args, **kwargs)
            except Exception as error:
                if not (self.always_retry and self.exception_safe_to_retry(error)):
                    raise
                if tries >= most:
                    if fallback_exc is not None:
                        raise fallback_exc(fallback_msg) from error
                    raise
                tries += 1
                shortest_ms, longest_ms = (
                    self.base_sleep_between_retries_ms,
                    self.max_sleep_between_retries_ms,
                )
                time.sleep(get_exponential_backoff_interval(shortest_ms, tries, longest_ms, True) / 1000)

    def store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: str | None = None,
        request: Any = None,
        **kwargs: Any,
    ) -> Any:
        value = self.encode_result(result, state)
        self._ensure_retryable(
            self._store_result, task_id, value, state, traceback, request=request,
            fallback_exc=partial(BackendStoreError, task_id=task_id, state=state),
            fallback_msg="failed to store result on the backend", **kwargs,
        )  # fmt: skip
        return value

    def get_task_meta(self, task_id: str, cache: bool = True) -> Any:
        self._ensure_not_eager()
        if cache and task_id in self._cache:
            return self._cache[task_id]
        meta = self._ensure_retryable(
            self._get_task_meta_for, task_id,
            fallback_exc=partial(BackendGetMetaError, task_id=task_id), fallback_msg="failed to get meta",
        )  # fmt: skip
        if cache and meta.get("status") == states.SUCCESS:
            self._cache[task_id] = meta
        return meta

    def forget(self, task_id: str) -> None:
        self._cache.pop(task_id, None)
        self._ensure_retryable(self._forget, task_id)

    def decode(self, payload: Any) -> Any:
        if isinstance(payload, memoryview):
            payload = payload.tobytes()
        if isinstance(payload, bytes | bytearray) and payload.startswith(_COMPRESSED):
            content_type, _, body = payload.removeprefix(_COMPRESSED).partition(b"\0")
            payload = compression.decompress(body, content_type.decode())
        return super().decode(payload)


_Backend: Any = stock.Backend if hasattr(stock.Backend, "_ensure_retryable") else _Celery56


class Backend(_Backend):
    """Celery's result backend; subclasses override `attempt`, and Celery's own steps go through it."""

    def attempt(self, call: Callable[..., Any], *args: Any, **policy: Any) -> Any:
        """Call what asks the store, and again while trying again may help."""
        return super()._ensure_retryable(call, *args, **policy)

    def _ensure_retryable(self, func: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return self.attempt(func, *args, **kwargs)

    def require_results(self) -> None:
        """Warn who asks for results of tasks that run eagerly, and are not stored."""
        self._ensure_not_eager()

    @property
    def successes(self) -> Any:
        """The successes that this process has read, by task id, as Celery remembers them."""
        return self._cache

    def written(self, task_id: str, result: Any, state: str, traceback: str | None, request: Any) -> Any:
        """Return what is stored of a task as the app's serializer writes it, not compressed."""
        is_json = self.serializer == json.NAME
        if is_json and state == states.SUCCESS and self._is_plain and type(request) is Context:
            value, named = json.encoded(result), json.encoded(task_id)
            if value and named and not (request.children or request.group or request.parent_id):
                # As the lines below write it, in fewer steps.
                return (
                    f'{{"status": "SUCCESS", "result": {value}, "traceback": null, "children": [], '
                    f'"date_done": "{datetime.now(UTC).isoformat()}", "task_id": {named}}}'
                )
        meta = {**self.meta_of(result, state, traceback, request), "task_id": task_id}
        written = json.encoded(meta) if is_json else None
        return self._encode(meta)[2] if written is None else written

    def meta_of(self, result: Any, state: str, traceback: str | None, request: Any) -> dict[str, Any]:
        """Return what is stored of a task; Celery's own, found out in fewer steps where results are not extended.

        Celery asks the settings, and for the time of day, anew for each result: 93 µs in place of 35.
        """
        if not self._is_plain or not isinstance(request, Context):
            meta: dict[str, Any] = self._get_result_meta(
                result=result, state=state, traceback=traceback, request=request
            )
            return meta
        is_ready = state in self.READY_STATES
        meta = {
            "status": state,
            "result": result,
            "traceback": traceback,
            "children": self.current_task_children(request),
            "date_done": datetime.now(UTC).isoformat() if is_ready else None,
        }
        if request.group:
            meta["group_id"] = request.group
        if request.parent_id:
            meta["parent_id"] = request.parent_id
        return meta

    @cached_property
    def _is_plain(self) -> bool:
        """Whether results are not extended, the app's clock is UTC, and Celery's own steps are those copied here."""
        conf = self.app.conf
        is_plain = str(self.app.timezone) == "UTC" and not conf.find_value_for_key("extended", "result")
        return is_plain and may_be_fast("meta", COPIED)
