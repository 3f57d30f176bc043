"""Rules of the broker, and of the disks that the plan writes to."""

from __future__ import annotations

from collections.abc import Iterator

from celeriac.doctor.finding import Fact, Finding, address, rule, size, those
from celeriac.doctor.snapshot import Snapshot
from celeriac.redaction import quoted

_NEAR = 0.9
#: an embedded broker under load takes some tens of megabytes a minute
_LEAST_BYTES = 256 * 2**20


@rule(code="DOC-101", name="broker-away", level="trouble", reads=("broker",))
def broker_away(snapshot: Snapshot) -> Iterator[Finding]:
    """The broker cannot be reached.

    Nothing can be sent or fetched. It was given 5 s to answer.
    """
    trouble = snapshot.broker.seen()
    if trouble is not None:
        yield Finding(
            at=address(snapshot.plan.broker),
            message=f"the broker cannot be reached: {trouble}",
            fix="start it, or name another: [celeriac].broker, CELERY_BROKER_URL",
        )


@rule(code="DOC-102", name="broker-fallback", level="advice")
def broker_fallback(snapshot: Snapshot) -> Iterator[Finding]:
    """Another broker is in use than the first of the plan.

    What waits at the first is not worked on until a later start chooses it again.
    """
    plan = snapshot.plan
    if plan.brokers and plan.because is not None and plan.broker != plan.brokers[0]:
        yield Finding(
            at=address(plan.broker),
            message=f"this broker is in use, not the first of the plan, {plan.brokers[0]}: {plan.because}",
            fix="start the first one, then everything of the plan anew; nothing is switched while it runs",
            facts={"place": plan.brokers.index(plan.broker) + 1, "of": len(plan.brokers)},
        )


@rule(code="DOC-103", name="redis-evicts", level="trouble", reads=("server",))
def redis_evicts(snapshot: Snapshot) -> Iterator[Finding]:
    """The broker's Redis pushes out keys when its memory is full.

    With a `maxmemory` and another `maxmemory-policy` than `noeviction`, it deletes queues and results silently.
    """
    server = snapshot.server.seen()
    if server is not None and server.max_bytes and server.policy != "noeviction":
        gone = f"; it has pushed out {server.evicted} keys since it started" if server.evicted else ""
        yield Finding(
            at=address(snapshot.plan.broker),
            message=f"Redis deletes keys by {server.policy} when it holds {size(server.max_bytes)}, tasks too{gone}",
            fix="CONFIG SET maxmemory-policy noeviction, and the same in redis.conf; keep caches in another Redis",
            facts={
                "maxmemory_policy": server.policy,
                "maxmemory": server.max_bytes,
                "used_memory": server.used_bytes,
                "evicted_keys": server.evicted,
            },
        )


@rule(code="DOC-104", name="redis-unsaved", level="advice", reads=("server",))
def redis_unsaved(snapshot: Snapshot) -> Iterator[Finding]:
    """The broker's Redis keeps nothing on its disk.

    It neither appends to a file nor saves snapshots: when its process ends, all waiting tasks are lost.
    """
    server = snapshot.server.seen()
    if server is not None and not server.appends and server.saves == "":
        yield Finding(
            at=address(snapshot.plan.broker),
            message="Redis keeps nothing on its disk: what waits in it is gone when its process ends",
            fix="CONFIG SET appendonly yes, and the same in redis.conf",
            facts={"appendonly": "no", "save": ""},
        )


@rule(code="DOC-105", name="redis-full", level="trouble", reads=("server",))
def redis_full(snapshot: Snapshot) -> Iterator[Finding]:
    """The broker's Redis has almost reached its memory limit.

    Nine tenths of `maxmemory` are used. At the limit it refuses every send, or deletes keys (redis-evicts).
    """
    server = snapshot.server.seen()
    if server is not None and server.max_bytes and server.used_bytes >= _NEAR * server.max_bytes:
        share = 100 * server.used_bytes // server.max_bytes
        yield Finding(
            at=address(snapshot.plan.broker),
            message=f"Redis holds {size(server.used_bytes)}, {share}% of what it may",
            fix="raise its maxmemory, let workers drain the queues, or let results expire sooner",
            facts={"used_memory": server.used_bytes, "maxmemory": server.max_bytes},
        )


@rule(code="DOC-106", name="redis-save-fails", level="trouble", reads=("server",))
def redis_save_fails(snapshot: Snapshot) -> Iterator[Finding]:
    """The broker's Redis cannot write to its disk.

    Its last snapshot or append failed. By default it then refuses every send (MISCONF).
    """
    server = snapshot.server.seen()
    if server is None or not (server.save_failed or server.append_failed):
        return
    what = "write to its append-only file" if server.append_failed else "snapshot"
    yield Finding(
        at=address(snapshot.plan.broker),
        message=f"the last {what} of Redis failed",
        fix="see its log; most often its disk is full, or its folder (CONFIG GET dir) may not be written to",
        facts={
            "rdb_last_bgsave_status": "err" if server.save_failed else "ok",
            "aof_last_write_status": "err" if server.append_failed else "ok",
        },
    )


@rule(code="DOC-107", name="rabbitmq-alarm", level="trouble", reads=("alarms",))
def rabbitmq_alarm(snapshot: Snapshot) -> Iterator[Finding]:
    """RabbitMQ refuses messages: an alarm of its memory or its disk is in force.

    Every sender waits. Judged only where the plan names its management API: `broker_api`.
    """
    for alarm in snapshot.alarms.seen():
        is_disk = alarm.kind == "disk"
        held = f"{size(alarm.used)} {'free' if is_disk else 'used'}, limit {size(alarm.limit)}"
        yield Finding(
            at=f"node {alarm.node}",
            message=f"RabbitMQ refuses messages: its {alarm.kind} alarm is in force ({held})",
            fix="free some disk on that node"
            if is_disk
            else "let workers drain the queues, or give the node memory",
            facts={"alarm": alarm.kind, "bytes": alarm.used, "limit": alarm.limit},
        )


@rule(code="DOC-108", name="disk", level="trouble", reads=("disks",))
def disk_rule(snapshot: Snapshot) -> Iterator[Finding]:
    """A folder that the plan keeps files in is nearly full, or may not be written to.

    Less than 256 MiB is free, or this user may not write there.
    """
    for disk in snapshot.disks.seen():
        facts: dict[str, Fact] = {"holds": ", ".join(disk.holds), "free_bytes": disk.free_bytes}
        if disk.why:
            yield Finding(
                at=disk.folder,
                message=f"the {those(disk.holds)} cannot be kept here: {disk.why}",
                fix="give this user a folder to write to, or name another one in the plan",
                facts=facts,
            )
        elif disk.free_bytes < _LEAST_BYTES:
            yield Finding(
                at=disk.folder,
                message=f"only {size(disk.free_bytes)} are free for the {those(disk.holds)}",
                fix="free some space on that disk",
                facts=facts,
            )


@rule(code="DOC-109", name="queue-differs", level="advice", reads=("differing",))
def queue_differs(snapshot: Snapshot) -> Iterator[Finding]:
    """RabbitMQ has a queue of the plan with other arguments.

    Its type, its bound or its priorities are those of whoever made it first, and stay so until `celeriac rebuild` makes
    it anew. Tasks are sent to it and read from it all the same.
    """
    for queue, said in snapshot.differing.seen().items():
        yield Finding(
            at=f"queue {queue}",
            message=f"RabbitMQ keeps it otherwise than the plan says: {said}",
            fix=f"say in the plan what it is ([queues.NAME] type), or run: celeriac rebuild {quoted(queue)}",
            facts={"queue": queue},
        )
