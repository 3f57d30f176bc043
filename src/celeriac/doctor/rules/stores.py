"""Rules for the stores other than the broker, and for clocks."""

from collections.abc import Iterator
from typing import Any

from celeriac.doctor.finding import (
    Finding,
    Subject,
    format_short_name_list,
    format_url_without_secrets,
    round_to_ms,
    rule,
)
from celeriac.doctor.readings.snapshot import LazyBackgroundReading, ReadingUnavailable, SystemSnapshot
from celeriac.doctor.rules.broker import CROWDED_SHARE
from celeriac.plan.postgres import store_url_in_broker_database
from celeriac.plan.stores import Store, StoreName, stores_of
from celeriac.units import format_elapsed_seconds

_MAX_SKEW_S = 1.0


def _outage_finding(store: Store, reason: str) -> Finding:
    return Finding(
        at=format_url_without_secrets(store.url),
        message=f"the {store.title} is unavailable: {reason}",
        fix=f"check that it is available and that its user has access, or correct {store.key}",
    )


def _find_outage(
    snapshot: SystemSnapshot, name: StoreName, reading: LazyBackgroundReading[Any]
) -> Iterator[Finding]:
    """Report the failure of a store's probe, unless DOC-101 already reports its server."""
    [store] = (store for store in stores_of(snapshot.plan) if store.name == name)
    broker = snapshot.plan.broker
    if store.url in (broker, store_url_in_broker_database(broker)) and snapshot.broker.result() is not None:
        return
    if name == "results":
        snapshot.app.result()
    try:
        reading.result()
    except ReadingUnavailable as error:
        yield _outage_finding(store, error.why)


@rule(code="DOC-401", name="results-away", level="trouble", reads=("results", "broker"), needs_plan=False)
def check_result_backend_reachable(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """The result backend is unavailable.

    Results cannot be stored or read.

    The backend is not checked if the app cannot be imported.
    """
    yield from _find_outage(snapshot, "results", snapshot.results)


@rule(code="DOC-402", name="coordination-away", level="trouble", reads=("coordination", "broker"))
def check_coordination_store_reachable(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """The coordination store is unavailable.

    No beat can lead, blocked tasks cannot be released, and limits and circuit breakers cannot be shared.
    """
    yield from _find_outage(snapshot, "coordination", snapshot.coordination)


@rule(code="DOC-403", name="records-away", level="trouble", reads=("letters", "broker"))
def check_records_database_reachable(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """The database for dead letters and history is unavailable.

    New dead letters wait in their queue in the meantime, and none is lost.
    """
    yield from _find_outage(snapshot, "state", snapshot.letters)


@rule(code="DOC-406", name="store-away", level="trouble", reads=("other_stores",))
def check_other_stores_reachable(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """The payload store or the spool is unavailable.

    Without the payload store, large calls cannot be sent, and tasks with large arguments or results are waiting.
    """
    for store, reason in snapshot.other_stores.result().items():
        yield _outage_finding(store, reason)


@rule(code="DOC-407", name="store-connections", level="advice", reads=("store_servers",), needs_plan=False)
def check_store_connections(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """The server of the results, the records or the coordination store is close to its limit of clients.

    At the limit, further senders and workers cannot connect.

    At least 80% of its connections are in use, including this check. Redis reports its limit since version 7. DOC-117
    and DOC-127 cover the broker's server.
    """
    servers = {_address_of(server.url): server for server in snapshot.store_servers.result()}
    servers.pop(_address_of(snapshot.plan.broker), None)
    for server in servers.values():
        if server.max_connections and server.connections >= CROWDED_SHARE * server.max_connections:
            yield Finding(
                at=format_url_without_secrets(server.url),
                message=f"{server.connections} of {server.max_connections} connections are in use",
                fix="raise PostgreSQL's max_connections or Redis's maxclients, or run fewer processes",
                facts={"in_use": server.connections, "max_connections": server.max_connections},
            )


def _address_of(url: str) -> str:
    """Return the hosts and ports in a URL, or all of it if it names a socket."""
    without_user = url.partition("://")[2].rpartition("@")[2]
    return without_user.partition("/")[0] or url


@rule(code="DOC-404", name="clock-skew", level="advice", reads=("store_servers", "server"), needs_plan=False)
def check_clock_skew(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """A server's clock differs from this host's by more than one second.

    Delays, expiry and ages compare the clocks of several machines.

    Leases do not.
    """
    skews = {
        format_url_without_secrets(store.url): (store.ahead_s, store.unsure_s)
        for store in snapshot.store_servers.result()
    }
    server = snapshot.server.result()
    if server is not None:
        skews[format_url_without_secrets(snapshot.plan.broker)] = (server.ahead_s, server.unsure_s)
    for at, (ahead_s, unsure_s) in skews.items():
        if abs(ahead_s) - unsure_s > _MAX_SKEW_S:
            yield Finding(
                at=at,
                message=f"its clock is {format_elapsed_seconds(abs(ahead_s))} "
                f"{'ahead of' if ahead_s > 0 else 'behind'} this host's",
                fix="synchronize both with NTP: timedatectl set-ntp true",
                facts={"ahead_s": round_to_ms(ahead_s), "unsure_s": round_to_ms(unsure_s)},
            )


@rule(code="DOC-405", name="worker-clock-skew", level="advice", reads=("workers",))
def check_worker_clock_skew(snapshot: SystemSnapshot) -> Iterator[Finding]:
    """The clock of a worker's host differs from this host's by more than one second.

    Recorded times and the ages of tasks are then wrong, and so is any time that a task computes itself.

    Workers are asked by remote control, so this is not checked on SQS.
    """
    clocks = snapshot.workers.result().clocks
    by_host: dict[str, list[str]] = {}
    for worker, skew in sorted(clocks.items()):
        if abs(skew.ahead_s) - skew.unsure_s > _MAX_SKEW_S:
            by_host.setdefault(skew.at, []).append(worker)
    for host, workers in by_host.items():
        skew = min((clocks[worker] for worker in workers), key=lambda skew: skew.unsure_s)
        yield Finding(
            at=f"host {host}",
            message=f"its clock is {format_elapsed_seconds(abs(skew.ahead_s))} "
            f"{'ahead of' if skew.ahead_s > 0 else 'behind'} this host's, "
            f"according to {format_short_name_list(workers)}",
            fix="synchronize both with NTP: timedatectl set-ntp true",
            facts={"ahead_s": round_to_ms(skew.ahead_s), "unsure_s": round_to_ms(skew.unsure_s)},
            subject=Subject("worker", workers[0]),
        )
