"""Every role against every network fault, with real processes and servers.

A round injects faults into several hosts at once, heals them, and waits until every role works again. At the end, the
history must show that no accepted call was lost or stranded, no refused call ran, and no limit was exceeded.
"""

import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from math import inf
from typing import NamedTuple

import pytest
from network_deployment import KINDS_OF_CALL, LEASE_S, PATIENCE_S, Deployment, Host, running_deployment

from faults.network_proxy import NetworkLink
from servers.redis_server import running_redis
from support.project import TASKS, Project

BROKERS = ["redis", "postgres", "rabbitmq"]
#: "beat" is whichever beat is the leader. "web" sends, waits for results and relays the outbox.
ROLES = ("worker-a", "beat", "recorder", "console", "web")
#: Beats keep correct clocks, because a schedule is a wall-clock time.
WRONG_CLOCKS = {"worker-a": 600, "worker-b": -600, "web": 30, "recorder": -600, "console": 600}
#: Every role must work again this soon after the network has healed.
#: RabbitMQ keeps delivering to a vanished consumer for two heartbeats of 30 s.
RECOVERY_S = {"redis": 30, "postgres": 30, "rabbitmq": 90}
SEED = int(os.environ.get("CELERIAC_TEST_SEED", "1"))


class Fault(NamedTuple):
    """A fault of one host: how long it lasts, the `NetworkLink` method that starts it, and the links that it hits."""

    seconds: float
    method: str
    options: Mapping[str, bool] = {}
    servers: tuple[str, ...] = ("broker", "store", "records")


FAULTS = {
    "short cut": Fault(LEASE_S / 2, "cut"),
    "cut of a lease": Fault(LEASE_S, "cut"),
    # Longer than a permit lasts.
    "long cut": Fault(35, "cut"),
    "requests dropped": Fault(LEASE_S + 2, "cut", {"replies": False}),
    "replies dropped": Fault(LEASE_S + 2, "cut", {"requests": False}),
    "connections forgotten": Fault(0, "forget"),
    # Longer than a request's timeout, so that its successor overtakes it.
    "requests late": Fault(8, "delay_requests"),
    "broker unreachable": Fault(LEASE_S + 2, "cut", servers=("broker",)),
    "store unreachable": Fault(LEASE_S + 2, "cut", servers=("store", "records")),
    "host vanishes": Fault(0, "forget"),
}
Round = Mapping[str, str]


@pytest.fixture
def servers(broker: str, request: pytest.FixtureRequest, tmp_path_factory) -> Iterator[dict[str, str]]:
    if broker == "postgres":
        yield dict.fromkeys(("broker", "store", "records"), request.getfixturevalue("postgres_url"))
        return
    with running_redis(tmp_path_factory.mktemp("redis")) as redis:
        url = redis.url if broker == "redis" else request.getfixturevalue("rabbitmq_server").new_vhost()
        yield {"broker": url, "store": redis.url}


@pytest.fixture
def skews_s(clocks: str) -> dict[str, int]:
    return {} if clocks == "right" else WRONG_CLOCKS


def inject(deployment: Deployment, host: Host, name: str) -> None:
    fault = FAULTS[name]
    (deployment.folder / f"faulty-{host.name}").touch()
    for server, link in host.links.items():
        if server in fault.servers:
            getattr(link, fault.method)(**fault.options)
    if name == "host vanishes":
        host.restart()


def heal(deployment: Deployment, host: Host) -> None:
    for link in host.links.values():
        link.heal()
    (deployment.folder / f"faulty-{host.name}").unlink()


def run_round(deployment: Deployment, faults: Round) -> float:
    """Inject a fault for each role, and return how long the slowest role took to work after they had healed."""
    leader = deployment.history("scheduled")[-1]["host"]
    hosts = {role: deployment.hosts[leader if role == "beat" else role] for role in faults}
    if "worker-a" in faults:
        since = time.monotonic()
        deployment.wait_until(
            lambda: deployment.history("began", since, "worker-a"), "no limited task starts"
        )
    began_at = time.monotonic()
    for role, name in faults.items():
        inject(deployment, hosts[role], name)
    for role, name in sorted(faults.items(), key=lambda item: FAULTS[item[1]].seconds):
        time.sleep(max(began_at + FAULTS[name].seconds - time.monotonic(), 0))
        if role == "beat" and name in ("broker unreachable", "long cut"):
            other = "beat-b" if leader == "beat-a" else "beat-a"
            deployment.wait_until(
                lambda other=other: deployment.history("scheduled", began_at, other), "no takeover"
            )
        heal(deployment, hosts[role])
    took_s = deployment.wait_until_every_role_works()
    slowest = max(took_s, key=took_s.__getitem__)
    print(f"{dict(faults)}: {slowest} worked last, after {took_s[slowest]:.1f} s")
    return took_s[slowest]


def count_outcomes(deployment: Deployment) -> dict[str, int]:
    """Stop sending, wait for the accepted calls, and count what became of them."""
    (deployment.folder / "stop").touch()
    deployment.wait_until(lambda: deployment.calls("stopped") == set(KINDS_OF_CALL), "a sender hangs")
    exited = [name for name, host in deployment.hosts.items() if not host.process.is_running()]

    def wait_for_missing_calls() -> set[str]:
        with suppress(AssertionError):
            deployment.wait_until(lambda: deployment.calls("accepted") <= deployment.calls("ran"), "")
        return deployment.calls("accepted") - deployment.calls("ran")

    # A stranded call still exists, but runs only after a restart.
    missing = lost = wait_for_missing_calls()
    if missing:
        for host in deployment.hosts.values():
            host.restart()
        lost = wait_for_missing_calls()
    if missing or exited:
        print(f"lost: {sorted(lost)}; stranded: {sorted(missing - lost)}; exited: {exited}")
    runs = Counter(event["call"] for event in deployment.history("ran"))
    return {
        "accepted": len(deployment.calls("accepted")),
        "ran_twice": sum(count > 1 for count in runs.values()),
        "lost": len(lost),
        "stranded": len(missing - lost),
        "limits_exceeded": len(deployment.history("overlapped")),
        "rejected_but_ran": len(deployment.calls("refused") & deployment.calls("ran")),
        "unexpected_exits": len(exited),
    }


def check_guarantees(deployment: Deployment, counts: Mapping[str, int]) -> None:
    assert {name for name, count in counts.items() if count} <= {"accepted", "ran_twice"}, counts
    assert all(event["value"] == event["call"] for event in deployment.history("received"))
    assert {event["error"] for event in deployment.history("gave up")} <= {"TimeoutError"}
    runs = Counter(event["call"] for event in deployment.history("streaming"))
    for event in deployment.history("followed"):
        # A duplicate that is cut off has replaced the output of the run that succeeded. No reader gets half of it.
        is_replaced = runs[event["call"]] > 1 and event["told"] == ["succeeded"]
        assert is_replaced or event["told"] == [0, 1, 2, "succeeded"], event
    stored_at = {event["call"]: event["at"] for event in reversed(deployment.history("stored"))}
    items = {(event["call"], event["item"]) for event in deployment.history("item")}
    assert {(call, item) for call in deployment.calls("ran") & stored_at.keys() for item in range(3)} <= items
    # A worker that has lost its task may still be in the step, but one that starts later must find it stored.
    assert [
        event for event in deployment.history("stepped") if event["since"] > stored_at.get(event["call"], inf)
    ] == []


def random_rounds(seed: object, names: list[str]) -> Iterator[Round]:
    dice = random.Random(str(seed))
    while True:
        yield {role: dice.choice(names) for role in ROLES if role == "worker-a" or dice.random() < 0.7}


def whole_matrix() -> list[Round]:
    """Pair every role with every fault. The web process has its own rounds, so that the others have traffic."""
    names = list(FAULTS)
    return [
        *(
            {role: names[(turn + place) % len(names)] for place, role in enumerate(ROLES[:-1])}
            for turn in range(len(names))
        ),
        *({"web": name, "worker-b": name} for name in names),
    ]


@pytest.mark.timeout(900)
@pytest.mark.full(except_for=["redis-wrong"])
@pytest.mark.parametrize("clocks", ["right", "wrong"])
@pytest.mark.parametrize("broker", BROKERS)
def test_sample_of_faults_loses_nothing(broker, clocks, servers, skews_s, tmp_path, time_budget):
    rounds = random_rounds((SEED, broker, clocks), [name for name in FAULTS if name != "long cut"])
    coordination = "broker" if broker == "redis" else "store"
    with running_deployment(tmp_path, servers, skews_s, coordination=coordination) as deployment:
        deployment.wait_until_every_role_works()
        for _ in range(2):
            time_budget(run_round(deployment, next(rounds)), RECOVERY_S[broker])
        check_guarantees(deployment, count_outcomes(deployment))
        for event in deployment.history("gave up"):
            time_budget(event["waited_s"], 3.5)


@pytest.mark.soak
@pytest.mark.parametrize("clocks", ["right", "wrong"])
@pytest.mark.parametrize("broker", BROKERS)
def test_every_role_survives_every_fault(
    broker, clocks, servers, skews_s, tmp_path, record_property: Callable
):
    rounds, dice = whole_matrix(), random.Random(str((SEED, broker, clocks)))
    while sum(map(len, rounds)) < 100:
        rounds.append({role: dice.choice(list(FAULTS)) for role in (*ROLES, "worker-b")})
    with running_deployment(tmp_path, servers, skews_s) as deployment:
        deployment.wait_until_every_role_works()
        slowest_s = max(run_round(deployment, faults) for faults in rounds)
        counts = count_outcomes(deployment)
        figures = {"faults": sum(map(len, rounds)), **counts, "slowest_recovery_s": round(slowest_s, 1)}
        for name, value in {"broker": broker, "clocks": clocks, **figures}.items():
            record_property(name, value)
        check_guarantees(deployment, counts)
        assert slowest_s <= RECOVERY_S[broker]


@pytest.mark.timeout(900)
@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
def test_processes_report_an_outage_and_stop_during_it(broker, servers, tmp_path, time_budget):
    with running_deployment(tmp_path, servers, {}, ("worker-a", "beat-a", "recorder", "web")) as deployment:
        worker = deployment.hosts["worker-a"]
        deployment.wait_until(lambda: deployment.history("ticked") and worker.is_ready(), "nothing works")
        worker.links["store"].cut()
        deployment.wait_until(lambda: not worker.is_ready(), "a worker that cannot store results is ready")
        assert worker.project.celeriac("probe").returncode == 0
        worker.links["store"].heal()
        deployment.wait_until(worker.is_ready, "the worker does not recover")

        # The slowest exit: tasks are waiting to store their results, and nobody has noticed the broker's outage yet.
        worker.links["store"].cut()
        deployment.wait_until(lambda: not worker.is_ready(), "a worker that cannot store results is ready")
        stopping = [host for name, host in deployment.hosts.items() if name != "web"]
        for link in (link for host in stopping for link in host.links.values()):
            link.cut()
        signalled_at, took_s = time.monotonic(), {}
        for host in stopping:
            host.process.signal(signal.SIGTERM)

        def have_all_exited() -> bool:
            for host in stopping:
                if not host.process.is_running():
                    took_s.setdefault(host.name, round(time.monotonic() - signalled_at, 1))
            return len(took_s) == len(stopping)

        deployment.wait_until(have_all_exited, "a process outlasts SIGTERM")
        print(f"seconds until each process exited: {took_s}")
        # The worker's last tasks give up storing their output, and it then waits to acknowledge the finished ones.
        # Both must fit into the default grace period.
        time_budget(took_s.pop(worker.name), 60)
        time_budget(max(took_s.values()), 10)


@pytest.mark.timeout(900)
@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
def test_release_that_starts_during_an_outage_is_recorded_after_it(broker, servers, tmp_path, time_budget):
    with running_deployment(tmp_path, servers, {}, ("worker-a",)) as deployment:
        worker = deployment.hosts["worker-a"]
        deployment.wait_until(deployment.releases, "no release is recorded")
        worker.project.environ["CELERIAC_RELEASE"] = "next"
        worker.links["store"].cut()
        worker.restart()
        deployment.wait_until(
            lambda: '"release"' in worker.process.log, "recording the release does not time out"
        )
        assert "next" not in deployment.releases()
        worker.links["store"].heal()
        healed_at = time.monotonic()
        deployment.wait_until(lambda: "next" in deployment.releases(), "the release is not recorded")
        time_budget(time.monotonic() - healed_at, RECOVERY_S[broker])


UP_PLAN = """
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
coordination = "{coordination}"

[queues.default]

[pools.all]
queues = ["default"]
replicas = 0
"""


@pytest.mark.full
@pytest.mark.parametrize("broker", ["redis", "postgres"])
def test_up_adds_a_beat_after_its_check_has_lost_the_store(broker, servers, tmp_path, time_budget):
    def make_project(name: str, coordination: str) -> closing[Project]:
        plan = UP_PLAN.format(broker=servers["broker"], coordination=coordination)
        return closing(Project(tmp_path / name, plan=plan, tasks=TASKS, environ={"C_FORCE_ROOT": "1"}))

    with (
        NetworkLink(servers["store"]) as link,
        make_project("host", link.url) as host,
        make_project("web", servers["store"]) as web,
    ):
        up = host.start_celeriac("up")
        up.wait_for_log("ready:", within=PATIENCE_S)
        link.cut()
        time.sleep(6)  # One check begins, and never gets its reply.
        link.forget()
        saved = web.celeriac("schedule", "set", "sum", "shop.add", "1", "2", "--every", "1s")
        assert saved.returncode == 0, saved.stderr
        link.heal()
        up.wait_for_log("schedule sum sent", within=PATIENCE_S)

        link.cut()
        signalled_at = time.monotonic()
        up.stop()
        time_budget(time.monotonic() - signalled_at, 20)
