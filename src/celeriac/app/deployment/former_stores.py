"""What follows from the former locations in a `StoreRecord`: the work that is left there, and whose they are."""

import time
from contextlib import closing, suppress

import msgspec
from msgspec.structs import replace

from celeriac.app.deployment.releases import read_releases, releases_key, sqlite_file
from celeriac.app.deployment.store_identity import recorded_url
from celeriac.app.deployment.store_record import StoreRecord, read_document
from celeriac.coordination import tables_exist
from celeriac.coordination.document_reader import schedule_index_key
from celeriac.errors import CeleriacError, PlanError, Severity
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import short_sha256_digest
from celeriac.lazy_names import loaded_names
from celeriac.plan import Plan
from celeriac.plan.brokers import default_coordination_url, is_host_local_store
from celeriac.plan.model import uses_message_security
from celeriac.plan.stores import stores_of
from celeriac.redaction import HIDDEN, redacted_url
lazy from celeriac.app.deployment.store_contents import list_contents

__dir__ = loaded_names(globals())

#: How long processes of the previous plan may still write to its store.
_WATCH_S = 7 * 86_400.0
#: Stores that one plan has replaced together are marked within this time.
_SAME_CHANGE_S = 1.0
#: In place of a store's name: the deployment has begun to move its broker. The URL is a digest of both brokers.
_MOVE = "move"


class FormerStore(msgspec.Struct, frozen=True):
    """A coordination store that the plan no longer uses.

    Attributes:
        contents: What it still holds, such as "3 stored schedules".
        trouble: Why it could not be inspected.
        is_foreign: Whether its own record says that a deployment with other servers has used it last.
    """

    url: str
    contents: tuple[str, ...] = ()
    trouble: str | None = None
    is_foreign: bool = False

    def as_error(self, severity: Severity = "error") -> PlanError:
        """Describe the problem and its fix. A store that was not inspected is only a warning."""
        shown = redacted_url(self.url)
        if self.is_foreign:
            return PlanError(
                "PLAN-368",
                "the record of former stores names a coordination store that another deployment has used last.",
                at=shown,
                fix="if this deployment began as a copy of that one, run `celeriac move --coordination --forget`; "
                "if it replaces that one, stop that one and pass --from URL instead of --forget",
                severity="warning",
            )
        if self.trouble is None:
            return PlanError(
                "PLAN-360",
                f"the coordination store has changed, and the old one still holds {', '.join(self.contents)}.",
                at=shown,
                fix="run `celeriac move --coordination`, or set [celeriac].coordination to the old store",
                severity=severity,
            ).ending_with("Processes with this plan do not see them.")
        return PlanError(
            "PLAN-361",
            "the coordination store has changed, and the old one may hold stored schedules, blocked tasks or "
            "checkpoints.",
            at=shown,
            fix="run `celeriac move --coordination --from URL`; if it is gone, pass --forget instead of --from",
            severity="warning",
        ).ending_with(f"It cannot be inspected: {self.trouble}.")


def find_former_stores(record: StoreRecord, *, with_empty: bool = False) -> list[FormerStore]:
    """Return the former coordination stores that hold work or may do so. This changes no store.

    Args:
        record: The record, which gets the status of each of them.
        with_empty: Include those that have nothing to report. They can still hold events and schedule positions.
    """
    plan = record.plan
    # Processes forward the tasks of a fallback broker themselves.
    current = [plan.coordination, *(plan.with_broker(url, "").coordination for url in plan.brokers)]
    in_use = {*record.list_other_urls(plan.coordination), *map(recorded_url, current)}
    urls = {it.url: it.url for it in record.list_locations("coordination")}
    urls |= {recorded_url(url): url for url in record.default_urls}
    found = []
    for shown, url in urls.items():
        known = record.find_location("coordination", url)
        if shown in in_use or (known is None and not _has_been_used(record, url)):
            continue
        status = known.status if known else "used"
        is_recent = known is None or status == "used" or time.time() < known.changed_at + _WATCH_S
        if status == "forgotten" or (status == "empty" and not is_recent):
            continue
        former = _inspect(record, url)
        if former is None:
            record.set_status(url, "empty")
        elif former.trouble is None:
            record.set_status(url, "left" if former.contents else "empty")
            if former.contents or with_empty:
                found.append(former)
        elif status != "empty":
            record.set_status(url, "left")
            if is_recent:
                found.append(former)
    return found


def is_own_store(record: StoreRecord, url: str) -> bool | None:
    """Return whether a store was last used with the plan's broker or records, or None if it does not say."""
    if is_host_local_store(url) or url in (record.plan.coordination, *record.default_urls):
        return True
    # The merged record cannot tell, because a copy of a database brings the record of its origin along.
    used = [it for it in record.read_copy(url).locations if it.status == "used"]
    own = {recorded_url(store.url) for store in stores_of(record.plan)}
    if any(it.url in own for it in used if it.name in ("broker", "state")):
        return True
    return False if any(it.name == "broker" for it in used) else None


def record_own_move(old: Plan, target: str) -> None:
    """Allow the plan that replaces `old` to continue this move, whichever stores it has."""
    record = StoreRecord(old)
    if record.find_location("broker", old.broker):
        record.set_status(_move_digest(old, target), "left", _MOVE)
        record.save_locations()


def is_foreign_broker(plan: Plan, old: Plan, target: str) -> bool:
    """Return whether the broker of `old` is recorded as another deployment's, which has not begun this move."""
    own = StoreRecord(old)
    environments = {None, *plan.environments} - {plan.environment}
    others = [StoreRecord(replace(old, environment=name)) for name in environments]
    if any(record.find_location(_MOVE, _move_digest(old, target)) for record in (own, *others)):
        return False
    broker = own.find_location("broker", old.broker)
    if broker is None:
        return any(record.find_location("broker", old.broker) for record in others)
    for state in own.list_locations("state"):
        if state.url in map(recorded_url, (old.state, plan.state)) or is_host_local_store(state.url):
            continue
        # The first process of a copy marks both as left, in the record that came with the database.
        is_left_together = broker.status != "used" and state.changed_at > broker.changed_at - _SAME_CHANGE_S
        if state.status == "used" or is_left_together:
            return True
    return False


def with_coordination(plan: Plan, url: str) -> Plan:
    """Return a copy of a plan with another coordination store."""
    derived = tuple(name for name in plan.beside_broker if name != "coordination")
    return replace(plan, coordination=url, beside_broker=derived)


def record_stores(plan: Plan, *, is_frugal: bool = False) -> None:
    """Record the stores of a starting process, and log those that have changed or hold work that it will not see."""
    record = StoreRecord(plan, is_frugal=is_frugal)
    former = find_former_stores(record)
    replaced = record.mark_plan_as_used()
    record.save_locations()
    for store in former:
        emit("app", "app.misconfigured", problem=store.as_error())
    for changed in stores_of(plan):
        # `move` transfers the others. With fallback brokers, the stores beside them are expected to change.
        if changed.name not in replaced or changed.is_moved or plan.brokers:
            continue
        earlier_url = replaced[changed.name]
        has_record = changed.url in (plan.state, plan.coordination)
        if not (has_record and earlier_url in record.list_other_urls(changed.url)):
            problem = (
                f"the URL of {changed.key} has changed. Unless it reaches the same data, "
                f"the {changed.content} are still in {earlier_url}."
            )
            emit("app", "app.misconfigured", problem=problem)


def _move_digest(old: Plan, target: str) -> str:
    return short_sha256_digest(f"{recorded_url(old.broker)} {recorded_url(target)}")


def _has_been_used(record: StoreRecord, url: str) -> bool:
    """Return whether a store that is not in the record has been this project's coordination store."""
    plan = record.plan
    if is_host_local_store(url):
        # These files then belong to an SQLite broker that the plan does not use.
        is_development = not is_host_local_store(plan.broker) and (plan.state_folder / "broker.db").exists()
        if is_development or url != default_coordination_url(plan.broker, url):
            return False
    elif not record.has_responded(url):
        return False
    with suppress(CeleriacError, OSError):
        releases = read_releases(with_coordination(plan, url))
        return bool(releases or read_document(plan, url, schedule_index_key(plan.name)))
    return False


def _inspect(record: StoreRecord, url: str) -> FormerStore | None:
    plan = record.plan
    if HIDDEN in url:
        return FormerStore(url, trouble="its password is not recorded")
    if url not in record.default_urls and ("credential_provider" in url or uses_message_security(plan)):
        # Any client of a store can write the record, and must not choose what this process imports or contacts.
        return FormerStore(url, trouble="its URL is known only from the record, which is not signed")
    try:
        contents = _list_contents(with_coordination(plan, url), plan)
        is_foreign = contents is not None and is_own_store(record, url) is False
    except CeleriacError as error:
        return FormerStore(url, trouble=error.summary)
    if is_foreign and contents:
        return FormerStore(url, trouble="another deployment has used it last", is_foreign=True)
    if is_foreign or contents is None:
        return None
    return FormerStore(url, contents)


def _list_contents(old: Plan, new: Plan) -> tuple[str, ...] | None:
    """Describe what only the old store holds. Return None if it does not exist, or is the new store or its original."""
    if not tables_exist(old.coordination, old.folder):
        return None
    with closing(FlowContext(old)) as source, closing(FlowContext(new)) as target:
        has_target = tables_exist(new.coordination, new.folder)
        if has_target and _is_same_data(source, target):
            return None
        return list_contents(source, target if has_target else None)


def _is_same_data(first: FlowContext, second: FlowContext) -> bool:
    """Return whether two URLs reach one store, or a store and its restored copy. Versions are random, so they tell."""
    files = {sqlite_file(it.plan.coordination, it.plan.folder) for it in (first, second)}
    if len(files) == 1 and None not in files:
        return True
    keys = [releases_key(first.plan), schedule_index_key(first.plan.name)]
    pairs = zip(first.store.load_documents(keys), second.store.load_documents(keys), strict=True)
    return any(one is not None and one == other for one, other in pairs)
