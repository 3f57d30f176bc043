"""Base class for result backends, which exposes Celery's private methods uniformly on Celery 5.6 and 5.7.

Celery 5.6 retries only when it stores or reads a result, and does not compress results. This module backports the
retries and the compression format of 5.7.
"""

import time
from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import Any

from celery import Celery, states
from celery.backends import base as stock
from celery.exceptions import BackendGetMetaError, BackendStoreError
from celery.utils.time import get_exponential_backoff_interval
from kombu import compression

from celeriac.fast_paths import tracer
from celeriac.fast_paths.source_digests import is_fast_path_enabled
from celeriac.internals.configuration import FastSettingReader
from celeriac.internals.python import cached_property

#: The prefix of a compressed result. It is followed by the compression format and a NUL byte.
_COMPRESSED = b"\0celery-compressed\0"
#: Whether `result_compression` applies. Celery 5.6 ignores it, and its clients could not read such results.
HAS_RESULT_COMPRESSION = hasattr(stock.Backend, "supports_result_compression")


def compress_result(payload: Any, method: str) -> bytes:
    """Compress an encoded result with a method from kombu's registry, and prefix it with the format."""
    body, content_type = compression.compress(payload, method)
    return b"".join((_COMPRESSED, content_type.encode(), b"\0", body))


class _Celery56Backport(stock.Backend):
    """Backports Celery 5.7's retries and decompression to 5.6."""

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
        retry_limit = self.max_retries if max_retries is None else max_retries
        tries = 0
        while True:
            try:
                return func(*args, **kwargs)
            except Exception as error:
                if not (self.always_retry and self.exception_safe_to_retry(error)):
                    raise
                if tries >= retry_limit:
                    if fallback_exc is not None:
                        raise fallback_exc(fallback_msg) from error
                    raise
                tries += 1
                shortest_ms, longest_ms = (
                    self.base_sleep_between_retries_ms,
                    self.max_sleep_between_retries_ms,
                )
                self._sleep(get_exponential_backoff_interval(shortest_ms, tries, longest_ms, True) / 1000)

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

    def encode_result(self, result: Any, state: str) -> Any:
        # Celery 5.6 cannot encode an error that is not an `Exception`, such as `asyncio.CancelledError`.
        if state in states.EXCEPTION_STATES and isinstance(result, BaseException):
            return self.prepare_exception(result)
        return super().encode_result(result, state)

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


_Backend: Any = stock.Backend if hasattr(stock.Backend, "_ensure_retryable") else _Celery56Backport


class Backend(_Backend):
    """Celery's result backend, with all retryable operations routed through the overridable `call_with_retries`."""

    def call_with_retries(self, call: Callable[..., Any], *args: Any, **policy: Any) -> Any:
        """Call a store operation, retrying it after recoverable errors."""
        return super()._ensure_retryable(call, *args, **policy)

    def _ensure_retryable(self, func: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return self.call_with_retries(func, *args, **kwargs)

    def sleep_before_retry(self, delay_s: float) -> None:
        """Wait between two attempts of `call_with_retries`."""
        time.sleep(delay_s)

    def _sleep(self, amount: float) -> None:
        self.sleep_before_retry(amount)

    def require_results(self) -> None:
        """Warn if results are requested while tasks run eagerly and their results are not stored."""
        self._ensure_not_eager()

    @property
    def successes(self) -> Any:
        """Celery's cache of the successful results that this process has read, by task ID."""
        return self._cache

    def serialize_result_record(
        self, task_id: str, result: Any, state: str, traceback: str | None, request: Any
    ) -> Any:
        """Serialize a task's result record with the app's serializer, without compressing it."""
        meta = {**self.build_result_record(result, state, traceback, request), "task_id": task_id}
        return self._encode(meta)[2]

    @cached_property
    def _has_plain_records(self) -> bool:
        """Whether records have the known format, which the application has not changed."""
        overridable = ((self._get_result_meta, _Backend._get_result_meta), (self.app.now, Celery.now))
        return is_fast_path_enabled("tracer", tracer.COPIED) and all(
            getattr(method, "__func__", None) is original for method, original in overridable
        )

    @cached_property
    def _is_extended(self) -> Callable[[], object]:
        return FastSettingReader(self.app, "result_extended")

    def build_result_record(
        self, result: Any, state: str, traceback: str | None, request: Any
    ) -> dict[str, Any]:
        """Return Celery's record of a task's state."""
        if state == states.SUCCESS and self._has_plain_records and not self._is_extended():
            # Celery's method spends most of its time on reading that setting, and on converting UTC to UTC.
            record = {"status": state, "result": result, "traceback": traceback}
            record["children"] = self.current_task_children(request)
            record["date_done"] = datetime.now(self.app.timezone).isoformat()
            for key, field in (("group_id", "group"), ("parent_id", "parent_id")):
                if value := getattr(request, field, None):
                    record[key] = value
            return record
        meta: dict[str, Any] = self._get_result_meta(
            result=result, state=state, traceback=traceback, request=request
        )
        return meta
