"""Keeps two running deployments from sharing one plan name in a coordination store.

The store holds blocked tasks, and any of its workers releases them to its own broker. So all workers that use it must
have one broker. A broker has an id in its notes, and running workers claim the store for that id. The claim ends with
them, so a restored backup or a replaced broker needs no command. The store also remembers its last owner, which
protects a deployment that has no worker for a while.
"""

import secrets
import socket
import time
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path
from typing import override

import msgspec

from celeriac.app.deployment.broker_notes import TIMEOUT_S, BrokerNotes, note_name
from celeriac.app.deployment.releases import sqlite_file
from celeriac.app.deployment.store_identity import refuses_connections
from celeriac.app.deployment.store_locations import recorded_url, with_coordination
from celeriac.app.deployment.store_record import without_user
from celeriac.connections import REDIS_SCHEMES
from celeriac.coordination import ABSENT, Coordination, open_coordination, tables_exist
from celeriac.coordination.documents import delete_document, overwrite_document
from celeriac.errors import CeleriacError, CoordinationError, OtherStore, RecordsError
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import short_sha256_digest
from celeriac.lazy_names import loaded_names
from celeriac.plan import Plan
from celeriac.plan.app_urls import SET_BY_APP
from celeriac.plan.brokers import (
    capabilities_of,
    default_coordination_url,
    describe_scheme,
    make_sqlite_url_absolute,
    scheme_of,
    split_failover_urls,
)
from celeriac.plan.effective import effective_celery_settings
from celeriac.plan.model import uses_message_security
from celeriac.plan.needs import is_loopback, parse_hosts_and_ports
from celeriac.redaction import redacted_url
from celeriac.system.deadlines import deadline
from celeriac.system.presence import Presence, is_present, taking_turns
lazy from celeriac.app.deployment.store_contents import count_blocked_tasks

__dir__ = loaded_names(globals())

#: Each worker looks at the claim this often, and renews it unless another has done so in the meantime.
RENEW_EVERY_S = 20.0
_TTL = timedelta(seconds=50)
_POLL_S = 1.0
#: The transport options that divide one server into separate brokers.
_PREFIX_OPTIONS = ("global_keyprefix", "queue_name_prefix")


class _Claim(msgspec.Struct, frozen=True):
    """The deployment of the running workers.

    Attributes:
        broker: Its broker's id.
        address: A digest of that broker's URL.
        store_place: See `_place_of`.
    """

    broker: str
    address: str
    store_place: str = ""


class _Owner(msgspec.Struct, frozen=True):
    """The deployment whose worker has claimed the store last.

    Attributes:
        broker: Its broker's id.
        broker_url: That broker's URL, without a password.
        broker_place, store_place: See `_place_of`. A copy of the store is in another place.
    """

    broker: str
    broker_url: str
    broker_place: str
    store_place: str
    environment: str | None


class CoordinationClaim:
    """One process's view of the claim on its plan's coordination store. What it cannot read refuses nothing.

    Attributes:
        notes: The note with the broker's id, once this process has acquired the claim.
    """

    def __init__(self, plan: Plan, timeout_s: float = TIMEOUT_S) -> None:
        self._plan = plan
        self._timeout_s = timeout_s
        self._broker = BrokerNotes(plan, timeout_s)
        self._note = note_name(plan, "id")
        self._key = f"{plan.name[:100]}:broker"
        self._owner_key = f"{plan.name[:100]}:owner"
        self._file = sqlite_file(plan.coordination, plan.folder)
        self._presences: list[Presence] = []
        self._seen_version = ABSENT
        self.notes: dict[str, str] = {}

    @property
    def expires(self) -> bool:
        """Whether this process has acquired a claim that it must renew."""
        return bool(self.notes) and self._file is None

    def find_rival(self) -> OtherStore | None:
        """Return an error if workers of another broker have claimed the store. This writes nothing."""
        if not _has_one_broker(self._plan):
            return None
        if self._file is not None:
            if not is_present(self._name_for_file(self._file)) or (noted := self._read_id()) is None:
                return None
            is_own = is_present(self._name_for_file(self._file, noted or self._address))
            return None if is_own else _shared_store_error(self._plan)
        claim = _decode(self._read_document(self._key))
        if claim is None or self._may_be_copy(claim) or (noted := self._read_id()) is None:
            return None
        # A broker that has restarted empty lacks its id until a worker restores it.
        is_own = claim.broker == noted if noted else claim.address == self._address
        return None if is_own else _shared_store_error(self._plan)

    def find_absent_owner(self) -> OtherStore | None:
        """Return an error if the store is that of another deployment, whether or not its workers are running."""
        owner = self._read_owner()
        if owner is None or (noted := self._read_id()) is None:
            return None
        return self._judge_owner(owner, noted)

    def acquire(self) -> None:
        """Claim the store for a starting worker. This waits until another broker's claim is renewed or expires.

        Raises:
            OtherStore: If workers of another broker are running, or the store is another deployment's.
        """
        if not _has_one_broker(self._plan):
            return
        if self._file is not None:
            self._acquire_file(self._file)
            return
        with (
            suppress(CoordinationError, RecordsError),
            closing(open_coordination(self._plan.coordination, self._plan.folder)) as store,
        ):
            self._acquire_server(store)

    def renew(self, store: Coordination, reach_broker: Callable[[bool], object]) -> None:
        """Renew the claim, unless a worker has just done so or another broker's workers have it.

        Args:
            store: The coordination store, whose errors propagate.
            reach_broker: Called first, with whether the claim is missing. It raises if the broker is unavailable.
        """
        own = self.notes[self._note]
        value, version = store.load_document(self._key) or (b"", ABSENT)
        claim = _decode(value)
        is_unchanged = version == self._seen_version
        self._seen_version = version
        if claim is None or (claim.broker == own and is_unchanged):
            reach_broker(claim is None)
            self._write_claim(store, version, own)

    def close(self) -> None:
        """Give up the claim on a file."""
        for presence in self._presences:
            presence.close()

    def share_with(self, target: Plan) -> None:
        """Let workers of a new broker start beside this deployment's, if they use the same store."""
        successor = CoordinationClaim(target, self._timeout_s)
        owner = successor._read_owner()
        has_rival = successor.find_rival() is not None and self.find_rival() is None
        noted = self._read_id() if owner or has_rival else None
        if noted and (has_rival or (owner is not None and owner.broker == noted)):
            BrokerNotes(target, self._timeout_s).write({self._note: noted})

    def forget_owner(self) -> None:
        """Let any deployment have the store and the records, once no workers are running. Their errors propagate."""
        for claim in (self, RecordsClaim(self._plan, self._timeout_s)):
            if claim._read_owner() is not None:
                with closing(open_coordination(claim._plan.coordination, claim._plan.folder)) as store:
                    delete_document(store, claim._owner_key)

    def forget_broker(self) -> None:
        """Delete the id of a broker that has been closed, so that its next deployment is a new one."""
        with suppress(Exception), self._broker.open() as notes:
            notes.delete(self._note)

    def _may_be_copy(self, claim: _Claim) -> bool:
        """Return whether a claim may have come with a backup. A starting worker finds that out by waiting."""
        place = self._store_place
        return bool(place and claim.store_place) and claim.store_place != place

    def _acquire_file(self, file: Path) -> None:
        noted = self._read_id()
        if noted is None:
            return
        own = noted or self._address
        names = [self._name_for_file(file, own), self._name_for_file(file)]
        with taking_turns("claim"):
            if is_present(names[1]) and not is_present(names[0]):
                raise _shared_store_error(self._plan)
            self._presences = [Presence(name) for name in names]
        if not noted:
            self._broker.write({self._note: own})
        self.notes = {self._note: own}

    def _acquire_server(self, store: Coordination) -> None:
        first_version = None
        owner = self._load_owner(store)
        while True:
            with deadline(self._timeout_s):
                value, version = store.load_document(self._key) or (b"", ABSENT)
            # In this order, because a worker restores the id before it renews the claim.
            noted = self._read_id()
            if noted is None:
                return
            if owner is not None and first_version is None and (error := self._judge_owner(owner, noted)):
                raise error
            own = noted or self._recover_id(owner) or self._create_id()
            claim = _decode(value)
            if claim is not None and claim.broker != own:
                if first_version not in (None, version):
                    raise _shared_store_error(self._plan)
                if first_version is None:
                    emit("app", "app.awaiting_claim", seconds=int(_TTL.total_seconds()))
                first_version = version
                time.sleep(_POLL_S)
                continue
            with deadline(self._timeout_s):
                # Only the first worker has to win, so that all workers of a new broker agree on its id.
                if not self._write_claim(store, version, own) and claim is None:
                    continue
            break
        if not noted:
            self._broker.write({self._note: own})
            if self._read_id() != own:
                # The next worker could not tell that the claim is its own.
                with deadline(self._timeout_s):
                    delete_document(store, self._key)
                return
        self.notes = {self._note: own}
        self._replace_owner(store, owner, own)

    def _load_owner(self, store: Coordination) -> _Owner | None:
        """Return the owner. Unlike `_read_owner`, this raises the store's errors, so that nothing is overwritten."""
        with deadline(self._timeout_s):
            found = store.load_document(self._owner_key)
        return _decode_owner(found.value if found else b"")

    def _replace_owner(self, store: Coordination, owner: _Owner | None, broker: str) -> None:
        plan = self._plan
        latest = _Owner(
            broker, recorded_url(plan.broker), self._broker_place, self._store_place, plan.environment
        )
        if latest != owner:
            with deadline(self._timeout_s):
                overwrite_document(store, self._owner_key, msgspec.json.encode(latest))

    def _has_other_broker(self, owner: _Owner, noted: str) -> bool:
        """Return whether an owner has used this store, and not a copy of it, with another broker."""
        is_same_store = bool(owner.store_place) and owner.store_place == self._store_place
        has_same_id = bool(noted) and owner.broker == noted
        is_same_address = without_user(owner.broker_url) == without_user(recorded_url(self._plan.broker))
        # Brokers that differ only by a prefix have one address, but different places.
        is_same_place = is_same_address and owner.broker_place == self._broker_place
        return is_same_store and not (has_same_id or is_same_place)

    def _judge_owner(self, owner: _Owner, noted: str) -> OtherStore | None:
        plan = self._plan
        if not self._has_other_broker(owner, noted):
            return None
        if owner.environment != plan.environment:
            return _shared_store_error(plan, is_running=False)
        # The URL is not signed, and must not choose what such a process contacts.
        if uses_message_security(plan) or refuses_connections(owner.broker_url, self._timeout_s):
            return None
        with suppress(CeleriacError), closing(FlowContext(plan)) as flow:
            if count_blocked_tasks(flow, None):
                return _shared_store_error(plan, is_running=False)
        return None

    def _recover_id(self, owner: _Owner | None) -> str:
        """Return the id of a broker that has restarted empty, or "" if this may be another broker."""
        if owner is not None and owner.broker_place and owner.broker_place == self._broker_place:
            return owner.broker
        return ""

    def _read_owner(self) -> _Owner | None:
        if self._file is not None or not _has_one_broker(self._plan):
            return None
        return _decode_owner(self._read_document(self._owner_key))

    def _read_document(self, key: str) -> bytes:
        plan = self._plan
        with suppress(CeleriacError), deadline(self._timeout_s):
            if tables_exist(plan.coordination, plan.folder):
                with closing(open_coordination(plan.coordination, plan.folder)) as store:
                    found = store.load_document(key)
                return found.value if found else b""
        return b""

    def _write_claim(self, store: Coordination, version: int, broker: str) -> bool:
        value = msgspec.json.encode(_Claim(broker, self._address, self._store_place))
        self._seen_version = store.compare_and_swap(self._key, version, value, _TTL)
        return self._seen_version != ABSENT

    def _read_id(self) -> str | None:
        """Return the broker's id, "" if it has none, or None if it is unavailable."""
        notes = self._broker.read([self._note])
        return None if notes is None else notes.get(self._note, "")

    def _create_id(self) -> str:
        # Two brokers can have one URL, such as redis://redis, unless the store is inside them.
        return self._address if is_store_inside_broker(self._plan) else secrets.token_hex(6)

    def _name_for_file(self, file: Path, broker: str = "") -> str:
        return short_sha256_digest(f"{file} {self._plan.name} {broker}")[:16]

    @property
    def _broker_place(self) -> str:
        return _place_of(self._plan.broker, broker_prefix_of(self._plan))

    @property
    def _store_place(self) -> str:
        return _place_of(self._plan.coordination)

    @property
    def _address(self) -> str:
        plan = self._plan
        url = without_user(recorded_url(make_sqlite_url_absolute(plan.broker, plan.folder)))
        return short_sha256_digest(url + broker_prefix_of(plan))[:12]


class RecordsClaim(CoordinationClaim):
    """Keeps an environment from replaying another's dead letters. Recorders note the owner, and nothing is renewed."""

    def __init__(self, plan: Plan, timeout_s: float = TIMEOUT_S) -> None:
        super().__init__(with_coordination(plan, plan.state), timeout_s)
        self._owner_key = f"{plan.name[:100]}:recorder"

    @override
    def acquire(self) -> None:
        """Note a starting recorder's deployment as the owner, or raise `OtherStore`."""
        plan = self._plan
        if self._file is not None or not _has_one_broker(plan) or (noted := self._read_id()) is None:
            return
        with (
            suppress(CoordinationError, RecordsError),
            closing(open_coordination(plan.state, plan.folder)) as store,
        ):
            owner = self._load_owner(store)
            if owner is not None and (error := self._judge_owner(owner, noted)):
                raise error
            self._replace_owner(store, owner, noted)

    @override
    def _judge_owner(self, owner: _Owner, noted: str) -> OtherStore | None:
        if owner.environment == self._plan.environment or not self._has_other_broker(owner, noted):
            return None
        return OtherStore(
            "APP-902",
            "these are the records of another environment, which has another broker. Each deployment would list and "
            "replay the other's dead letters.",
            at=f"[celeriac].state, {redacted_url(self._plan.state)}",
            fix='give this environment its own, such as state = "postgresql://…?schema=staging". If it replaces the '
            "other one, run `celeriac move --forget`",
        )


def is_store_inside_broker(plan: Plan) -> bool:
    """Return whether the coordination store is in the database of the broker."""
    return plan.coordination in (plan.broker, default_coordination_url(plan.broker, "sqlite:"))


def broker_prefix_of(plan: Plan) -> str:
    """Return the prefix of the broker's keys or queues, which the plan or its app may set."""
    if not capabilities_of(plan.broker).has_server:
        return ""
    options = effective_celery_settings(plan).get("broker_transport_options") or {}
    return "".join(str(options.get(name) or "") for name in _PREFIX_OPTIONS)


def _has_one_broker(plan: Plan) -> bool:
    """Return False if the plan itself gives its workers different brokers, or one that keeps no notes."""
    has_failover = (
        len(split_failover_urls(plan.broker)) > 1 and not describe_scheme(plan.broker).discovers_servers
    )
    has_broker_per_app = plan.because == SET_BY_APP and any(pool.app for pool in plan.pools.values())
    keeps_notes = capabilities_of(plan.broker).transfers
    return keeps_notes and not (plan.brokers or has_failover or has_broker_per_app)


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


def _decode_owner(value: bytes) -> _Owner | None:
    try:
        return msgspec.json.decode(value, type=_Owner)
    except msgspec.DecodeError:
        return None


def _decode(value: bytes) -> _Claim | None:
    try:
        return msgspec.json.decode(value, type=_Claim)
    except msgspec.DecodeError:
        return None


def _shared_store_error(plan: Plan, *, is_running: bool = True) -> OtherStore:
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
        "run `celeriac move --forget` with this one. A killed worker counts as running for up to a minute",
    )
