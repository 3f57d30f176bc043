"""Celery's result backend on Redis, with writes that are gathered and fenced."""

from __future__ import annotations

from functools import cached_property, lru_cache
from typing import Any

from celery import states
from celery.result import GroupResult, ResultSet
from kombu.utils.encoding import bytes_to_str, str_to_bytes

from celeriac.backends.base import Payload
from celeriac.backends.buffer import BUFFER, Outcome
from celeriac.backends.chords import ChordBackend
from celeriac.backends.order import Attempt, Standing
from celeriac.backends.redis.chords import RedisChords
from celeriac.backends.redis.store import Store, told
from celeriac.backends.waiting import ids_before
from celeriac.compat import redis_results
from celeriac.events import emit
from celeriac.plan.brokers import prefix_of_cluster
from celeriac.stores.redis import open_redis, sentinel_options

#: how long the server may take to accept a connection, and to answer, unless Celery's settings say otherwise; seconds
_DEADLINE_S = 5.0
#: what decides on which master of a cluster results lie
_TAG = "results"
#: how a payload in JSON begins: the scripts read its state there
_EVIDENT = b'{"status": "'


class RedisBackend(ChordBackend, redis_results.RedisBackend):
    """Keeps results, groups and chords on the server of `redis://…`, results where stock Celery looks for them.

    Results expire after `result_expires` (failures after `result_failure_expires`). An unfinished chord is kept until
    it fires, or for `result_chord_expires` after its last news where that is set.
    On a Redis Cluster all of it lies on one master, since a chord counts its parts' results in one step.
    """

    #: of its URLs; Celery takes it off one with a plus
    scheme = "redis"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        url = kwargs.get("url") or ""
        self._cluster = f"{self.scheme}+{url}" if url.startswith("cluster://") else ""
        super().__init__(*args, **kwargs)
        self.be_patient()
        for setting, parameter in (
            ("redis_socket_timeout", "socket_timeout"),
            ("redis_socket_connect_timeout", "socket_connect_timeout"),
        ):
            if not self.app.conf.value_set_for(setting) and parameter in self.connparams:
                self.connparams[parameter] = _DEADLINE_S
        if self._cluster:
            for name in ("task_keyprefix", "group_keyprefix", "chord_keyprefix"):
                before = f"{prefix_of_cluster(self._cluster)}{{{_TAG}}}:"
                setattr(self, name, str_to_bytes(before) + getattr(self, name))
        prefix = bytes_to_str(self.task_keyprefix).removesuffix("celery-task-meta-")
        self._prefix = prefix
        self.place, self.store = self.url or "", Store(lambda: self.client)

    def parameters_of(self, url: str, defaults: dict[str, Any]) -> dict[str, Any]:
        return defaults if self._cluster else super().parameters_of(url, defaults)

    def connect(self, parameters: dict[str, Any]) -> Any:
        return open_redis(self._cluster, _TAG) if self._cluster else super().connect(parameters)

    @cached_property
    def chords(self) -> RedisChords:
        """The chords of the server."""
        return RedisChords(self, self._prefix)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Return whether the same call may work in a moment."""
        return bool(
            super().exception_safe_to_retry(exc)
            or redis_results.RedisBackend.exception_safe_to_retry(self, exc)
        )

    def on_task_call(self, producer: Any, task_id: str) -> None:
        """Subscribe to nothing yet: whoever waits for a result asks for it first, and subscribes then."""

    # -- one result

    def write(self, outcomes: list[Outcome]) -> None:
        """Put outcomes on record in one step, in their order, each where it may stand."""
        keys: list[str] = []
        arguments: list[Any] = []
        for task_id, state, payload, run, keep_s in outcomes:
            keys += self.keys_of_task(task_id)
            arguments += payload, _about(state, run, keep_s, payload.startswith(_EVIDENT))
        for place in self.store.run("write", keys, arguments):
            late = outcomes[place]
            emit("backends", "results.late_write_refused", task_id=late.task_id, state=late.state)

    def standing(self, task_id: str, run: Attempt) -> Standing:
        """Return whether a write of this run would stand."""
        BUFFER.flush()
        key, run_key = self.keys_of_task(task_id)
        with told():
            on_record, their_run = self.client.mget((key, run_key))
        if on_record is None:
            return Standing.OPEN
        said = self.decode(their_run) if their_run else ["", "", 0, 0, 0]
        if said[0] == states.SUCCESS or on_record.startswith(b'{"status": "SUCCESS"'):
            return Standing.SUCCEEDED
        mine = (run.generation or 0, run.retries or 0, run.deliveries or 0)
        is_later = run.line is not None and said[1] == run.line and tuple(said[2:]) > mine
        return Standing.OVERTAKEN if is_later else Standing.OPEN

    def get(self, key: Any) -> Any:
        BUFFER.flush()
        with told():
            return super().get(key)

    def mget(self, keys: Any) -> Any:
        BUFFER.flush()
        with told():
            return super().mget(keys)

    def forget(self, task_id: str) -> None:
        """Delete a result."""
        BUFFER.flush()
        super().forget(task_id)
        self.delete(self.keys_of_task(task_id)[1])

    def part_payload(self, task_id: str, state: str, value: Any) -> Payload:
        """Return the outcome of a part as stock Celery stores it."""
        payload: Payload = self.encode([1, task_id, state, value])
        return payload

    def keys_of_task(self, task_id: str) -> tuple[str, str]:
        """Return the keys of a task's result and of its run."""
        return bytes_to_str(self.get_key_for_task(task_id)), f"{self._prefix}celeriac:run:{task_id}"

    def outcomes(
        self,
        result: Any,
        timeout: float | None = None,
        on_interval: Any = None,
        on_message: Any = None,
        **kwargs: Any,
    ) -> Any:
        """Wait as Celery does, and for a group also for what must succeed before its members are sent."""
        before = ids_before(result) if isinstance(result, ResultSet) else []

        def on_turn() -> None:
            if on_interval is not None:
                on_interval()
            failed = [meta for _, meta in self._failed_among(before)]
            if failed:
                for member in result.results:
                    if not member.ready():
                        self.result_consumer.on_state_change({**failed[0], "task_id": member.id}, None)

        return super().outcomes(
            result,
            timeout=timeout,
            on_interval=on_turn if before else on_interval,
            on_message=on_message,
            **kwargs,
        )

    def _failed_among(self, task_ids: list[str]) -> list[tuple[str, dict[str, Any]]]:
        metas = [(task_id, self.get_task_meta(task_id)) for task_id in task_ids]
        return [(task_id, meta) for task_id, meta in metas if meta["status"] in states.PROPAGATE_STATES]

    # -- groups

    def _save_group(self, group_id: str, result: GroupResult) -> GroupResult:
        payload = self.encode({"result": result.as_tuple()})
        with told():
            self.client.set(
                self.get_key_for_group(group_id), payload, px=round((self.expires or 0) * 1000) or None
            )
        return result

    def _restore_group(self, group_id: str) -> dict[str, Any] | None:
        payload = self.get(self.get_key_for_group(group_id))
        return None if payload is None else {"result": self._group_from(payload)}


@lru_cache(maxsize=256)
def _about(state: str, run: Attempt, keep_s: float | None, is_evident: bool) -> bytes:
    """Return what `write.lua` needs to know of a result beside its payload; most of one batch have the same."""
    said, line = (it.encode("utf-8", "surrogateescape") for it in (state, run.line or ""))
    numbers = run.generation or 0, run.retries or 0, run.deliveries or 0
    return b"%d %d %d %d %d %d %b%b" % (
        round((keep_s or 0) * 1000),
        is_evident,
        *numbers,
        len(said),
        said,
        line,
    )


class TlsRedisBackend(RedisBackend):
    """The same over TLS."""

    scheme = "rediss"


class SentinelBackend(RedisBackend, redis_results.SentinelBackend):
    """The same on the master that the Sentinels name."""

    def connection_options(self, options: dict[str, Any]) -> dict[str, Any]:
        """Return Celery's options for the connection, with ours."""
        return {**options, "sentinel_kwargs": sentinel_options(options.get("sentinel_kwargs"))}
