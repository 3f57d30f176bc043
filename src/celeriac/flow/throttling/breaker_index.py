"""The list of the circuit breakers that have opened, so that they can be found without scanning the store.

It is spread over a fixed number of documents. One request reads them all, and each stays small while thousands of
breakers are open. Reports and the sweeper read it. Whether a call is admitted depends on the breaker's own state.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta

import msgspec

from celeriac.coordination import ABSENT, Coordination, VersionedValue
from celeriac.flow.identity import short_sha256_digest
from celeriac.plan import Breaker, Policy

_SHARD_PREFIX = "open-breakers:"
_ALL_SHARDS = [f"{_SHARD_PREFIX}{number:02x}" for number in range(256)]
#: A document cannot be deleted, so an empty one expires after this time.
_AT_ONCE_S = 0.001


class ListedBreaker(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A breaker as the process that last opened it has described it.

    Attributes:
        key: The key that it applies to, or None if it is shared.
        plan, task: Where the call that opened it was running. `task` is empty outside a task.
        expires_at: When its state expires, in epoch seconds on the store's clock.
    """

    name: str
    key: str | None = None
    failures: int
    cool_down_s: float
    plan: str = ""
    task: str = ""
    expires_at: float

    @property
    def id(self) -> str:
        """See `breaker_id`."""
        return breaker_id(self.name, self.key)


Shard = dict[str, ListedBreaker]


def breaker_id(name: str, key: str | None) -> str:
    """Return the digest that identifies a breaker in the store and in the headers of the tasks that it has deferred."""
    return short_sha256_digest(name if key is None else f"{name}\0{key}")


def key_of_breaker(settings: Breaker, key: str | None) -> str | None:
    """Return the key whose breaker guards a call, or None if it is shared. Calls without a key have the key ""."""
    return (key or "") if settings.per_key else None


def breaker_id_in_policy(policy: Policy, key: str | None) -> str | None:
    """Return the id of the breaker that a policy applies to a call with this key, if it has one."""
    if policy.breaker is None:
        return None
    return breaker_id(policy.breaker.name, key_of_breaker(policy.breaker, key))


class BreakerIndex:
    """The list in one store. It can still have a breaker that has closed. Methods raise `CoordinationError`."""

    def __init__(self, store: Coordination) -> None:
        self._store = store

    def read(self) -> list[ListedBreaker]:
        """Return all entries."""
        return list(self._read_shards(_ALL_SHARDS).values())

    def find(self, ids: Sequence[str]) -> list[ListedBreaker]:
        """Return the entries of those breakers that have one."""
        listed = self._read_shards(sorted(set(map(_shard_key, ids))))
        return [listed[each] for each in ids if each in listed]

    def add(self, breakers: Iterable[ListedBreaker]) -> None:
        """Add or replace entries."""

        def put(shard: Shard, breaker: ListedBreaker) -> None:
            shard[breaker.id] = breaker

        self._update(breakers, put)

    def remove(self, breakers: Iterable[ListedBreaker]) -> None:
        """Remove entries, except those that have been replaced since they were read."""

        def drop(shard: Shard, breaker: ListedBreaker) -> None:
            if shard.get(breaker.id) == breaker:
                del shard[breaker.id]

        self._update(breakers, drop)

    def _update(
        self, breakers: Iterable[ListedBreaker], change: Callable[[Shard, ListedBreaker], None]
    ) -> None:
        by_shard: dict[str, list[ListedBreaker]] = defaultdict(list)
        for breaker in breakers:
            by_shard[_shard_key(breaker.id)].append(breaker)
        for key, members in by_shard.items():
            while True:
                document = self._store.load_document(key)
                shard = self._decode(document)
                for breaker in members:
                    change(shard, breaker)
                if self._write(key, document.version if document else ABSENT, shard):
                    break

    def _write(self, key: str, version: int, shard: Shard) -> int:
        last_expiry = max((breaker.expires_at for breaker in shard.values()), default=0.0)
        ttl = timedelta(seconds=max(last_expiry - self._store.clock.now(), _AT_ONCE_S))
        return self._store.compare_and_swap(key, version, msgspec.json.encode(shard), ttl)

    def _read_shards(self, keys: Sequence[str]) -> Shard:
        listed: Shard = {}
        for document in self._store.load_documents(keys):
            listed |= self._decode(document)
        return listed

    def _decode(self, document: VersionedValue | None) -> Shard:
        if document is None:
            return {}
        try:
            shard = msgspec.json.decode(document.value, type=Shard)
        except msgspec.DecodeError:  # Its breakers are listed again when their next probes fail.
            return {}
        now = self._store.clock.now()
        return {name: breaker for name, breaker in shard.items() if breaker.expires_at > now}


def _shard_key(listed_id: str) -> str:
    return _SHARD_PREFIX + listed_id[:2]
