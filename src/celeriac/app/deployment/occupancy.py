"""Keeps two deployments with one plan name from sharing a coordination store, a records database or results.

Any worker releases the blocked tasks of its coordination store to its own broker, and a dead letter is replayed to the
broker of whoever asks. Task ids repeat between deployments. So all users of such a store must have one broker. Workers
occupy the coordination store and the results, and recorders the records. They write the id of their broker into the
store, and renew that entry while they run.

Another broker's entry proves nothing by itself: its writer may have been killed, or it may have come with a backup. A
process that finds one therefore waits, and is refused only if the entry is renewed. The store also remembers its last
occupant, which protects a deployment whose processes have stopped for a while.
"""

import itertools
import os
import secrets
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path
from typing import Literal, NamedTuple, override

import msgspec

from celeriac.app.deployment.broker_notes import TIMEOUT_S, BrokerNotes, note_name
from celeriac.app.deployment.queue_owners import foreign_work_error, list_queues_with_tasks
from celeriac.app.deployment.releases import sqlite_file
from celeriac.app.deployment.store_identity import (
    can_have_identity,
    key_prefix_of,
    recorded_url,
    refuses_connections,
    without_user,
)
from celeriac.app.deployment.unanswered import note_unanswered
from celeriac.connections import REDIS_SCHEMES
from celeriac.coordination import ABSENT, Coordination, VersionedValue, open_coordination, tables_exist
from celeriac.coordination.documents import delete_document, overwrite_document
from celeriac.errors import CeleriacError, CoordinationError, OtherStore, RecordsError, StartRefused
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import short_sha256_digest
from celeriac.lazy_names import loaded_names
from celeriac.plan import Plan
from celeriac.plan.app_urls import SET_BY_APP
from celeriac.plan.brokers import (
    capabilities_of,
    default_coordination_url,
    default_results_url,
    describe_scheme,
    make_sqlite_url_absolute,
    scheme_of,
    split_failover_urls,
)
from celeriac.plan.default_files import store_named
from celeriac.plan.effective import effective_celery_settings
from celeriac.plan.model import uses_message_security
from celeriac.plan.needs import is_loopback, parse_hosts_and_ports
from celeriac.plan.stores import Store, StoreName
from celeriac.redaction import redacted_url
from celeriac.system.alive import has_exited, process_namespace
from celeriac.system.deadlines import deadline
from celeriac.system.presence import Presence, is_present, taking_turns
lazy from celeriac.app.deployment.store_contents import count_blocked_tasks, list_runnable_contents

__dir__ = loaded_names(globals())

type OccupiedStore = Literal["coordination", "results", "state"]
OCCUPIED_STORES: tuple[OccupiedStore, ...] = ("coordination", "results", "state")
#: Each occupant looks at the entry this often, and renews it unless another has done so in the meantime.
RENEW_EVERY_S = 20
_TTL_S = 50
#: How long a process that will not occupy the store waits for a renewal. The others wait until the entry expires.
_WATCH_S = RENEW_EVERY_S + 5
#: The transport options that divide one server into separate brokers.
_PREFIX_OPTIONS = ("global_keyprefix", "queue_name_prefix")


class _Occupant(msgspec.Struct, frozen=True, kw_only=True):
    """The process that has written an entry, and its deployment.

    Attributes:
        broker_url: The broker's URL, without a user or a password.
        broker_prefix: See `broker_prefix_of`.
        broker_place, store_place: See `_place_of`. A copy of the store is in another place.
        namespace: Where `pid` is valid.
    """

    broker_id: str
    broker_url: str
    broker_prefix: str
    broker_place: str
    store_place: str
    environment: str | None
    namespace: str
    pid: int

    def has_broker_address_of(self, other: _Occupant) -> bool:
        return (self.broker_url, self.broker_prefix) == (other.broker_url, other.broker_prefix)

    @property
    def has_exited(self) -> bool:
        return self.namespace == process_namespace() and has_exited(self.pid)


class _Entries(NamedTuple):
    """What a store says about its occupants. `version` is that of the entry about the running ones."""

    running: _Occupant | None
    version: int
    last: _Occupant | None


class Occupancy:
    """One process's part in the occupancy of a store. This class is for a store that any deployment may use.

    Attributes:
        notes: The broker's note with its id, once this process occupies the store.
    """

    def __init__(self, plan: Plan, name: OccupiedStore, timeout_s: float) -> None:
        self._plan = plan
        self._store = store_named(plan, name)
        self._timeout_s = timeout_s
        self._broker = BrokerNotes(plan, timeout_s)
        self._note = note_name(plan, f"{name}-id")
        self.notes: dict[str, str] = {}

    def require_no_rival(self) -> None:
        """Raise `OtherStore` if the store is another deployment's. This writes nothing, but may wait for a renewal."""

    def find_copied_work(self) -> StartRefused | None:
        """Return an error if the store is a copy of another environment's, and holds work that would run here."""
        return None

    def enter(self) -> None:
        """Occupy the store for a starting process, or raise `OtherStore` if it is another deployment's."""

    def close(self) -> None:
        """Leave the store, as the end of this process would."""

    def forget_last_occupant(self) -> None:
        """Let any deployment have the store, once its occupants have stopped. The store's errors propagate."""

    def inherit_from(self, old: Occupancy) -> None:
        """Give the broker the id of the one that it replaces, if that one's processes have used the same store."""
        if (broker_id := old._read_id()) and self._is_occupied_by(broker_id):
            self._broker.write({self._note: broker_id})

    def forget_broker(self) -> None:
        """Delete the id of a broker that has been closed, so that its next deployment is a new one."""
        with suppress(Exception), self._broker.open() as notes:
            notes.delete(self._note)

    def _is_occupied_by(self, broker_id: str) -> bool:
        return False

    def _read_id(self) -> str | None:
        """Return the broker's id, "" if it has none, or None if it is unavailable."""
        notes = self._broker.read([self._note])
        return None if notes is None else notes.get(self._note, "")

    def _id_from_address(self) -> str:
        return short_sha256_digest(_broker_url_of(self._plan) + broker_prefix_of(self._plan))[:12]


class _FileOccupancy(Occupancy):
    """The occupancy of an SQLite file, which consists of locks that end with their processes."""

    def __init__(self, plan: Plan, file: Path, timeout_s: float) -> None:
        super().__init__(plan, "coordination", timeout_s)
        self._file = file
        self._presences: list[Presence] = []

    @override
    def require_no_rival(self) -> None:
        if is_present(self._lock_name()) and (noted := self._read_id()) is not None:
            self._require_only(noted or self._id_from_address())

    @override
    def enter(self) -> None:
        if (noted := self._read_id()) is None:
            return
        with taking_turns("occupancy"):
            # A worker that reaches a new broker under another address may have just given it an id.
            noted = noted or self._read_id()
            own = noted or self._id_from_address()
            self._require_only(own)
            self._presences = [Presence(self._lock_name(own)), Presence(self._lock_name())]
            self.notes = {self._note: own}
            if not noted:
                self._broker.write(self.notes)

    @override
    def close(self) -> None:
        for presence in self._presences:
            presence.close()

    @override
    def _is_occupied_by(self, broker_id: str) -> bool:
        return is_present(self._lock_name(broker_id))

    def _require_only(self, broker_id: str) -> None:
        if is_present(self._lock_name()) and not self._is_occupied_by(broker_id):
            raise _shared_coordination_error(self._plan, is_running=True)

    def _lock_name(self, broker_id: str = "") -> str:
        """Return the name of the lock that the workers of one broker hold, or by default that all workers hold."""
        return short_sha256_digest(f"{self._file} {self._plan.name} {broker_id}")[:16]


class ServerOccupancy(Occupancy):
    """The occupancy of a store on a server. What cannot be read refuses nothing, and is not overwritten."""

    def __init__(self, plan: Plan, name: OccupiedStore, timeout_s: float) -> None:
        super().__init__(plan, name, timeout_s)
        self._running_key = f"{plan.name[:100]}:occupant:{name}"
        self._last_key = f"{plan.name[:100]}:last-occupant:{name}"
        self._seen_version = ABSENT
        self._prefix = key_prefix_of(plan, self._store)
        self.url = self._store.url
        self.is_coordination_store = self.url == plan.coordination and not self._prefix

    @override
    def require_no_rival(self) -> None:
        first = self._read_entries()
        if not (first.running or first.last) or (noted := self._read_id()) is None:
            return
        self._require_free(first.last, noted)
        if first.running is None or self._is_harmless(first.running, noted):
            return
        try:
            with self.open() as store:
                self._wait_for_vacancy(store, first, range(_WATCH_S))
        except CoordinationError, RecordsError:
            note_unanswered(self._store.title)

    @override
    def find_copied_work(self) -> StartRefused | None:
        last = self._read_entries().last if self._store.name == "coordination" else None
        if last is None or last.environment in (None, self._plan.environment):
            return None
        place = self._describe_self("").store_place
        # `_require_free` judges the original. A place can be unknown, and then only the broker tells.
        if last.store_place == place and (place or self._read_id() in (None, last.broker_id)):
            return None
        contents: list[str] = []
        with suppress(CeleriacError), closing(FlowContext(self._plan)) as flow:
            contents += list_runnable_contents(flow)
        # The error names the key from which the store's URL follows.
        name: StoreName = "state" if self.url == self._plan.state else "coordination"
        if is_inside_broker(self._plan, self.url):
            name = "broker"
            if list_queues_with_tasks(self._plan, self._timeout_s):
                contents.append("queued tasks")
        if not contents:
            return None
        return foreign_work_error(store_named(self._plan, name), ", ".join(contents))

    @override
    def enter(self) -> None:
        with suppress(CoordinationError, RecordsError), self.open() as store:
            while not self._try_to_enter(store):
                pass

    def open(self) -> closing[Coordination]:
        """Connect to the store for the duration of a block."""
        return closing(open_coordination(self.url, self._plan.folder, self._prefix))

    def renew(self, store: Coordination, reach_broker: Callable[[bool], object]) -> None:
        """Renew the entry, unless another occupant has just done so or it is another deployment's.

        Args:
            store: The occupied store, whose errors propagate.
            reach_broker: Called first, with whether the entry is missing. It raises if the broker is unavailable.
        """
        own = self.notes[self._note]
        found = store.load_document(self._running_key)
        running = _decode(found)
        version = found.version if found else ABSENT
        is_unchanged = version == self._seen_version
        self._seen_version = version
        if running is None or (running.broker_id == own and is_unchanged):
            reach_broker(running is None)
            self._write_running(store, version, own)

    @override
    def forget_last_occupant(self) -> None:
        if self._read_entries().last is not None:
            with self.open() as store:
                delete_document(store, self._last_key)

    @override
    def _is_occupied_by(self, broker_id: str) -> bool:
        entries = self._read_entries()
        return broker_id in (it.broker_id for it in (entries.running, entries.last) if it is not None)

    def _try_to_enter(self, store: Coordination) -> bool:
        """Return False if the store has changed, and must be read again."""
        entries = self._load_entries(store)
        # In this order, because an occupant restores the id before it renews its entry.
        if (noted := self._read_id()) is None:
            return True
        self._require_free(entries.last, noted)
        own = noted or self._choose_id(entries)
        if entries.running is not None and entries.running.broker_id != own:
            self._wait_for_vacancy(store, entries, itertools.count())
            return False
        with deadline(self._timeout_s):
            # Only the first process has to win, so that all those of a new broker agree on its id.
            if not self._write_running(store, entries.version, own) and entries.running is None:
                return False
        if not noted:
            self._broker.write({self._note: own})
            if self._read_id() != own:
                # The next process could not tell that the entry is its own.
                with deadline(self._timeout_s):
                    delete_document(store, self._running_key)
                return True
        self.notes = {self._note: own}
        with deadline(self._timeout_s):
            overwrite_document(store, self._last_key, msgspec.json.encode(self._describe_self(own)))
        return True

    def _wait_for_vacancy(self, store: Coordination, first: _Entries, seconds: Iterable[int]) -> None:
        """Wait until another broker's entry expires or proves to be this one's. Raise `OtherStore` if it is renewed."""
        emit("app", "app.awaiting_occupant", store=self._store.title, seconds=_TTL_S)
        for _ in seconds:
            time.sleep(1)
            entries = self._load_entries(store)
            if entries.running is None or (noted := self._read_id()) is None:
                return
            if entries.running.broker_id == (noted or self._choose_id(entries)):
                return
            if entries.version != first.version:
                raise self._shared_error(is_running=True)

    def _is_harmless(self, running: _Occupant, noted: str) -> bool:
        """Return whether an entry is no reason for a sender, an action or a check to wait."""
        if running.broker_id == noted or running.has_exited:
            return True
        # A broker that has restarted empty lacks its id until an occupant restores it.
        own = self._describe_self(noted)
        return not noted and running.has_broker_address_of(own) and running.environment == own.environment

    def _require_free(self, last: _Occupant | None, noted: str) -> None:
        """Raise an error if the last occupant is another deployment, whether or not it is running."""
        own = self._describe_self(noted)
        if last is None or not last.store_place or last.store_place != own.store_place:
            return
        if last.broker_id == noted or (
            last.has_broker_address_of(own) and last.broker_place == own.broker_place
        ):
            return
        if last.environment != own.environment or self._has_work_for(last):
            raise self._shared_error(is_running=False)

    def _has_work_for(self, last: _Occupant) -> bool:
        """Return whether the store has blocked tasks, and their broker still exists."""
        # The URL is not signed, and must not choose what a process with message security contacts.
        if self._store.name != "coordination" or uses_message_security(self._plan):
            return False
        with suppress(CeleriacError), closing(FlowContext(self._plan)) as flow:
            has_tasks = count_blocked_tasks(flow, None) > 0
            return has_tasks and not refuses_connections(last.broker_url, self._timeout_s)
        return False

    def _choose_id(self, entries: _Entries) -> str:
        """Return an id for a broker that has none. One that has restarted empty gets its former id."""
        place = self._describe_self("").broker_place
        if place and entries.last is not None and entries.last.broker_place == place:
            return entries.last.broker_id
        # Two brokers can have one URL, such as redis://redis, unless the store is inside them.
        return self._id_from_address() if is_inside_broker(self._plan, self.url) else secrets.token_hex(6)

    def _describe_self(self, broker_id: str) -> _Occupant:
        prefix = broker_prefix_of(self._plan)
        return _Occupant(
            broker_id=broker_id,
            broker_url=_broker_url_of(self._plan),
            broker_prefix=prefix,
            broker_place=_place_of(self._plan.broker, prefix),
            store_place=_place_of(self.url, self._prefix),
            environment=self._plan.environment,
            namespace=process_namespace(),
            pid=os.getpid(),
        )

    def _read_entries(self) -> _Entries:
        """Return no occupants if the store is unavailable. This creates no tables."""
        try:
            with deadline(self._timeout_s):
                if tables_exist(self.url, self._plan.folder):
                    with self.open() as store:
                        return self._load_entries(store)
        except CeleriacError:
            note_unanswered(self._store.title)
        return _Entries(None, ABSENT, None)

    def _load_entries(self, store: Coordination) -> _Entries:
        with deadline(self._timeout_s):
            running, last = store.load_documents([self._running_key, self._last_key])
        return _Entries(_decode(running), running.version if running else ABSENT, _decode(last))

    def _write_running(self, store: Coordination, version: int, broker_id: str) -> bool:
        value = msgspec.json.encode(self._describe_self(broker_id))
        ttl = timedelta(seconds=_TTL_S)
        self._seen_version = store.compare_and_swap(self._running_key, version, value, ttl)
        return self._seen_version != ABSENT

    def _shared_error(self, *, is_running: bool) -> OtherStore:
        if self._store.name == "state":
            return _shared_records_error(self._plan)
        if self._store.name == "results":
            return _shared_results_error(self._plan)
        return _shared_coordination_error(self._plan, is_running=is_running)


def occupancy_of(plan: Plan, name: OccupiedStore, timeout_s: float = TIMEOUT_S) -> Occupancy:
    """Return this process's part in the occupancy of one of a plan's stores. This does not connect."""
    store = store_named(plan, name)
    if not _has_one_broker(plan) or (name == "results" and not _may_share_results(plan, store)):
        return Occupancy(plan, name, timeout_s)
    file = sqlite_file(store.url, plan.folder)
    if file is None:
        return ServerOccupancy(plan, name, timeout_s)
    if name != "coordination":  # One directory's files serve whichever broker a developer tries.
        return Occupancy(plan, name, timeout_s)
    return _FileOccupancy(plan, file, timeout_s)


def is_inside_broker(plan: Plan, url: str) -> bool:
    """Return whether a store is in the database of the broker."""
    return url in (plan.broker, default_coordination_url(plan.broker, "sqlite:"))


def broker_prefix_of(plan: Plan) -> str:
    """Return the prefix of the broker's keys or queues, which the plan or its app may set."""
    if not capabilities_of(plan.broker).has_server:
        return ""
    options = effective_celery_settings(plan).get("broker_transport_options") or {}
    return "".join(str(options.get(name) or "") for name in _PREFIX_OPTIONS)


def _broker_url_of(plan: Plan) -> str:
    return without_user(recorded_url(make_sqlite_url_absolute(plan.broker, plan.folder)))


def _has_one_broker(plan: Plan) -> bool:
    """Return False if the plan itself gives its workers different brokers, or one that keeps no notes."""
    has_failover = (
        len(split_failover_urls(plan.broker)) > 1 and not describe_scheme(plan.broker).discovers_servers
    )
    has_broker_per_app = plan.because == SET_BY_APP and any(pool.app for pool in plan.pools.values())
    keeps_notes = capabilities_of(plan.broker).transfers
    return keeps_notes and not (plan.brokers or has_failover or has_broker_per_app)


def _may_share_results(plan: Plan, store: Store) -> bool:
    """Return False for results that follow the broker, and for a backend that cannot keep an entry."""
    is_derived = "results" in plan.beside_broker and store.url == default_results_url(plan.broker)
    return can_have_identity(store) and not is_derived


def _place_of(url: str, prefix: str = "") -> str:
    """Return a digest of a server's URL, or "" if that reaches other servers elsewhere, as redis://redis does."""
    try:
        hosts = [host for host, _ in parse_hosts_and_ports(url)]
    except ValueError:
        return ""
    if all(map(is_loopback, hosts)):
        prefix += socket.gethostname()
    elif not all("." in host for host in hosts):
        return ""
    return short_sha256_digest(without_user(recorded_url(url)) + prefix)[:12]


def _decode(found: VersionedValue | None) -> _Occupant | None:
    if found is None:
        return None
    try:
        return msgspec.json.decode(found.value, type=_Occupant)
    except msgspec.DecodeError:
        return None


def _shared_coordination_error(plan: Plan, *, is_running: bool) -> OtherStore:
    use = "are using it" if is_running else "have used it last"
    separate = 'coordination = "redis://…", or "postgresql://…?schema=staging"'
    if scheme_of(plan.coordination) in REDIS_SCHEMES and (prefix := broker_prefix_of(plan)):
        url = redacted_url(plan.coordination)
        separate = f'coordination = "{url}{"&" if "?" in url else "?"}global_keyprefix={prefix}"'
    return OtherStore(
        "APP-861",
        f'this is not the coordination store of this deployment. Workers of "{plan.name}" on another broker {use}, '
        "and each deployment would obey the other's pauses and run its blocked tasks.",
        at=f"[celeriac].coordination, {redacted_url(plan.coordination)}",
        fix=f"for a separate deployment, set {separate}, and give it its own `state` too. If this broker replaces "
        "the other one, first run `celeriac move --to URL` with the old plan, or stop the old workers and "
        "run `celeriac move --forget` with this one",
    )


def _shared_results_error(plan: Plan) -> OtherStore:
    return OtherStore(
        "APP-902",
        "these are the results of a deployment with another broker. Each deployment would read the other's result "
        "for a schedule's run or a chosen task id.",
        at=f"[celeriac].results, {redacted_url(plan.results)}",
        fix='give this deployment its own, such as results = "redis://…/2" or "postgresql://…?schema=staging". If this '
        "broker replaces the other one, first run `celeriac move --to URL` with the old plan, or stop the old "
        "workers and run `celeriac move --forget` with this one",
    )


def _shared_records_error(plan: Plan) -> OtherStore:
    return OtherStore(
        "APP-902",
        "these are the records of a deployment with another broker. Each deployment would list and replay the "
        "other's dead letters.",
        at=f"[celeriac].state, {redacted_url(plan.state)}",
        fix='give this deployment its own, such as state = "postgresql://…?schema=staging". If this broker replaces '
        "the other one, first run `celeriac move --to URL` with the old plan, or stop the old recorder and "
        "run `celeriac move --forget` with this one",
    )
