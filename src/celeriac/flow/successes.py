"""The last successes of the tasks that have `succeeds_every`, and of their keys.

A task's keys are spread over a fixed number of documents. A success thus rewrites a small part of them, and a check
reads them all in one request, however many calls there have been. One more document says since when each task has been
watched, which is when the time begins for one that has never succeeded.
"""

import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from celeriac.coordination.documents import update_document
from celeriac.errors import CoordinationError
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import short_sha256_digest
from celeriac.plan import Policy
from celeriac.plan.inheritance import is_glob
from celeriac.system.clock import SYSTEM

_SHARDS = 128


class Successes(msgspec.Struct, frozen=True, omit_defaults=True):
    """When a task has last succeeded, or 0, and the same for its keys. Times are on the store's clock."""

    last: float = 0.0
    keys: dict[str, float] = {}

    def merged_with(self, other: Successes) -> Successes:
        """Return the later time of each."""
        later = {key: max(at, self.keys.get(key, 0.0)) for key, at in other.keys.items()}
        return Successes(max(self.last, other.last), self.keys | later)


class WatchedTask(NamedTuple):
    """A task with its policy, the time since which it has been watched, and its successes."""

    name: str
    policy: Policy
    since: float
    successes: Successes


_encode = msgspec.msgpack.Encoder().encode


class SuccessLog:
    """The last successes in a plan. Its methods raise `CoordinationError` during an outage."""

    def __init__(self, context: FlowContext) -> None:
        self._context = context
        self._watched_key = context.names.document_key("successes")

    @contextmanager
    def recording(self, task: str, key: str, has_succeeded: Callable[[], bool]) -> Iterator[None]:
        """Record a success if the block raises nothing. After an outage, the write is repeated in the background."""
        yield
        if not has_succeeded():
            return
        now = SYSTEM.wall()

        def record() -> None:
            at = now + self._context.clock.offset_s()
            self._add(task, _shard_of(key), Successes(at, {key: at} if key else {}))

        try:
            record()
        except CoordinationError:
            self._context.late_requests.add(record)

    def watch(self, tasks: Collection[str]) -> dict[str, float]:
        """Begin to watch those of these tasks that are new, and return since when each known task is watched."""
        return self._watch_since(dict.fromkeys(tasks, self._context.clock.now()))

    def read(self, policies: Mapping[str, Policy]) -> list[WatchedTask]:
        """Return the successes of these tasks, including those under their former names."""
        since = self.watch(policies)
        watched = []
        for task, policy in policies.items():
            successes = Successes()
            for name in (task, *(policy.former_names or ())):
                for shard in self._read_shards(name):
                    successes = successes.merged_with(shard)
            watched.append(WatchedTask(task, policy, since[task], successes))
        return watched

    def forget(self, key: str, tasks: Callable[[str], bool] = bool) -> list[str]:
        """Remove a key until its next success, and return the tasks that have had it. It can be the key's digest."""

        def remove(form: str, stored: bytes | None) -> bytes | None:
            shard = _decode(stored)
            others = {other: at for other, at in shard.keys.items() if other != form}
            return _encode(replace(shard, keys=others)) if form in shard.keys else None

        changed = []
        for task in filter(tasks, self._watch_since({})):
            for form in (key, short_sha256_digest(key)):
                document = self._shard_key(task, _shard_of(form))
                if update_document(self._context.store, document, partial(remove, form)) is not None:
                    changed.append(task)
        return list(dict.fromkeys(changed))

    def copy_to(self, target: SuccessLog) -> None:
        """Add the successes to another store."""
        since = self._watch_since({})
        target._watch_since(since)
        for task in since:
            for number, shard in enumerate(self._read_shards(task)):
                if shard.last:
                    target._add(task, number, shard)

    def _add(self, task: str, number: int, new: Successes) -> None:
        def merge(stored: bytes | None) -> bytes:
            if stored is None:  # A move and an erasure find the documents through the list of tasks.
                self.watch([task])
            return _encode(_decode(stored).merged_with(new))

        update_document(self._context.store, self._shard_key(task, number), merge)

    def _watch_since(self, times: Mapping[str, float]) -> dict[str, float]:
        """Store these times unless earlier ones are known, and return all."""
        since: dict[str, float] = {}

        def add(stored: bytes | None) -> bytes | None:
            nonlocal since
            known = msgspec.msgpack.decode(stored, type=dict[str, float]) if stored else {}
            since = known | {task: min(at, known.get(task, at)) for task, at in times.items()}
            return None if since == known else _encode(since)

        update_document(self._context.store, self._watched_key, add)
        return since

    def _read_shards(self, task: str) -> list[Successes]:
        keys = [self._shard_key(task, number) for number in range(_SHARDS)]
        return [_decode(found.value if found else None) for found in self._context.store.load_documents(keys)]

    def _shard_key(self, task: str, number: int) -> str:
        return f"{self._watched_key}:{short_sha256_digest(task)}:{number}"


def watched_policies(context: FlowContext) -> dict[str, Policy]:
    """Return the policies with `succeeds_every` of the imported tasks, and of those that the plan names exactly."""
    named = (name for name in context.plan.tasks if not is_glob(name))
    policies = {
        name: context.policy_for_task(name) for name in sorted({*named, *context.registered_task_policies()})
    }
    return {name: policy for name, policy in policies.items() if policy.succeeds_every}


def begin_watching(context: FlowContext) -> None:
    """Start the time of the tasks that have never succeeded. After an outage, the next check does that."""
    if policies := watched_policies(context):
        with suppress(CoordinationError):
            SuccessLog(context).watch(policies)


def _shard_of(key: str) -> int:
    return zlib.crc32(key.encode(errors="surrogatepass")) % _SHARDS


def _decode(stored: bytes | None) -> Successes:
    return msgspec.msgpack.decode(stored, type=Successes) if stored else Successes()
