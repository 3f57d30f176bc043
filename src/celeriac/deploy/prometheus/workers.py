"""Prometheus rules for workers, pools and schedules."""

from collections.abc import Iterator

from celeriac.deploy.prometheus.queues import MESSAGES
from celeriac.deploy.prometheus.rules import (
    MINUTE,
    AlertRule,
    AlertTest,
    PromqlSelectorBuilder,
    RecordingRule,
    RuleGroup,
    add_pool_label_from_worker_name,
    job_name,
    promtool_input_series,
    regex_matching_any_name,
)
from celeriac.observe.metrics import names
from celeriac.plan import Plan
from celeriac.plan.tables.observing import DEFAULT_SATURATED
from celeriac.units import format_duration

WORKERS_UP = "celeriac:pool_workers_up:sum"
SLOTS = "celeriac:pool_slots:sum"
BUSY = "celeriac:pool_busy_slots:sum"

#: The heartbeat age in seconds at which a worker counts as hung. `celeriac probe` uses 10.
HUNG_AFTER_S = 30


OVERDUE = "celeriac:schedule_overdue_seconds:max"
LAG = "celeriac:schedule_lag_seconds:max"


def worker_rule_group(plan: Plan) -> RuleGroup:
    """Return the rules of the workers and their pools."""
    select = PromqlSelectorBuilder(f'="{job_name(plan)}"')
    per_worker = (
        (WORKERS_UP, names.WORKER_UP),
        (SLOTS, names.WORKER_SLOTS),
        (BUSY, names.WORKER_BUSY),
    )
    return RuleGroup(
        name="workers",
        recordings=tuple(
            RecordingRule(name, f"sum by (job, pool) ({add_pool_label_from_worker_name(select(family))})")
            for name, family in per_worker
        ),
        alerts=tuple(_worker_and_pool_alerts(plan, select)),
    )


def _worker_and_pool_alerts(plan: Plan, select: PromqlSelectorBuilder) -> Iterator[AlertRule]:
    yield from _scrape_alerts(plan, select)
    if plan.alerts.needs_notifier:
        yield _incident_alert(plan, select)
    yield _hung_worker_alert(plan, select)
    yield _memory_growth_alert(plan, select)
    for name, pool in plan.pools.items():
        minimum = pool.replica_range.min
        if minimum >= 1:
            yield _pool_down_alert(plan, select, name)
        if minimum >= 2:
            yield _too_few_workers_alert(plan, select, name, minimum)
        if pool.replica_range.max >= 1:
            yield _pool_saturated_alert(plan, select, name, pool.queues)


def _scrape_alerts(plan: Plan, select: PromqlSelectorBuilder) -> Iterator[AlertRule]:
    up, broker_up = (promtool_input_series(plan, name) for name in ("up", names.BROKER_UP.name))
    sidecar = promtool_input_series(plan, "up", host="b")
    yield AlertRule(
        name="NotWatched",
        # `up` would not do, because the sidecars of workers have it too, and they do not report the broker.
        expr=f"absent({select(names.BROKER_UP)})",
        wait=5 * MINUTE,
        severity="critical",
        summary="Prometheus cannot scrape " + plan.name,
        description=f"No `celeriac metrics` process of {plan.name} is reporting the broker and the queues, "
        "so their alerts cannot fire.",
        labels={"job": job_name(plan)},
        tests=(
            AlertTest({up: ("0x40", "1x40"), broker_up: (None, "1x40")}),
            AlertTest({sidecar: "1x40", broker_up: ("1x5 stale", "0x40")}),
        ),
    )
    yield AlertRule(
        name="ScrapeFailing",
        expr=f"{select.up_metric_selector} == 0\nand on (job) {select(names.BROKER_UP)}",
        wait=10 * MINUTE,
        severity="warning",
        summary="Prometheus cannot scrape {{ $labels.instance }}",
        description=f"The tasks and workers of this host or pod are missing from the alerts of {plan.name}.",
        tests=(AlertTest({broker_up: "1x40", sidecar: ("0x40", "0x5 1x35")}, labels={"instance": "b:9540"}),),
    )


def _incident_alert(plan: Plan, select: PromqlSelectorBuilder) -> AlertRule:
    labels = {"incident": "0a1b2c3d", "kind": "drop", "title": "mail has stopped"}
    series = promtool_input_series(plan, names.INCIDENT_OPEN.name, "a", **labels)
    return AlertRule(
        name="IncidentOpen",
        expr=f"max by (job, incident, kind, title) ({select(names.INCIDENT_OPEN)}) > 0",
        wait=MINUTE,
        severity="critical",
        summary="{{ $labels.title }}",
        description="`celeriac doctor` shows the cause and the fix of incident {{ $labels.incident }}.",
        tests=(AlertTest({series: ("1x40", "1x20 stale")}, labels=labels),),
    )


def _hung_worker_alert(plan: Plan, select: PromqlSelectorBuilder) -> AlertRule:
    age = promtool_input_series(plan, names.WORKER_BEAT_AGE.name, worker="web-1@a")
    return AlertRule(
        name="WorkerHung",
        expr=f"{select(names.WORKER_BEAT_AGE)} > {HUNG_AFTER_S}",
        wait=2 * MINUTE,
        severity="warning",
        summary="Worker {{ $labels.worker }} is hung or has died",
        description="It has not sent a heartbeat for {{ $value | humanizeDuration }}.",
        tests=(
            AlertTest(
                {age: (f"{HUNG_AFTER_S + 1}x40", f"{HUNG_AFTER_S}x40")},
                labels={"worker": "web-1@a", "instance": "a:9540"},
            ),
        ),
    )


def _memory_growth_alert(plan: Plan, select: PromqlSelectorBuilder) -> AlertRule:
    growth = promtool_input_series(plan, names.WORKER_LEAKED.name, worker="web-1@a")
    return AlertRule(
        name="WorkerMemoryGrowing",
        expr=f"{select(names.WORKER_LEAKED)} > 0",
        wait=10 * MINUTE,
        severity="warning",
        summary="The memory of worker {{ $labels.worker }} keeps growing",
        description="One of its processes has grown by {{ $value | humanize1024 }}B without levelling off.",
        tests=(
            AlertTest(
                {growth: ("200000000x40", "0x25 200000000x15")},
                labels={"worker": "web-1@a", "instance": "a:9540"},
            ),
        ),
    )


def _ready_workers_query(select: PromqlSelectorBuilder, pool: str) -> str:
    """Return a query for a pool's ready workers. It is 0 if there are none, and has no data if scraping fails."""
    workers = select.recording_rule_selector(WORKERS_UP, f'pool="{pool}"')
    return f"(sum by (job) ({workers}) or 0 * max by (job) ({select.up_metric_selector} == 1))"


def _pool_down_alert(plan: Plan, select: PromqlSelectorBuilder, pool: str) -> AlertRule:
    worker = promtool_input_series(plan, names.WORKER_UP.name, worker=f"{pool}-1@a")
    up = promtool_input_series(plan, "up")
    return AlertRule(
        name="PoolDown",
        expr=f"{_ready_workers_query(select, pool)} == 0",
        source=f"[pools.{pool}].replicas",
        wait=2 * MINUTE,
        severity="critical",
        summary=f"Pool {pool} has no ready workers",
        description=f"The plan of {plan.name} requires at least one worker in this pool.",
        labels={"pool": pool},
        tests=(
            AlertTest({up: "1x40", worker: ("1x10 0x30", "0x10 1x30")}),
            # The series disappear with the pods. A failed scrape, however, does not mean that the pool is down.
            AlertTest({up: ("1x40", "1x5 0x35"), worker: "1x5 stale"}),
        ),
    )


def _too_few_workers_alert(plan: Plan, select: PromqlSelectorBuilder, pool: str, minimum: int) -> AlertRule:
    *others, last = (
        promtool_input_series(plan, names.WORKER_UP.name, worker=f"{pool}-{number}@a")
        for number in range(1, minimum + 1)
    )
    present = dict.fromkeys([promtool_input_series(plan, "up"), *others], "1x40")
    return AlertRule(
        name="WorkersMissing",
        expr=f"{_ready_workers_query(select, pool)} < {minimum}",
        source=f"[pools.{pool}].replicas",
        wait=10 * MINUTE,
        severity="warning",
        summary=f"Pool {pool} has too few workers",
        description=f"{{{{ $value }}}} workers are ready. The plan of {plan.name} requires at least {minimum}.",
        labels={"pool": pool},
        tests=(AlertTest({**present, last: (None, "1x40")}),),
    )


def _pool_saturated_alert(
    plan: Plan, select: PromqlSelectorBuilder, pool: str, queues: tuple[str, ...]
) -> AlertRule:
    pool_matcher = f'pool="{pool}"'
    slots = promtool_input_series(plan, names.WORKER_SLOTS.name, worker=f"{pool}-1@a")
    busy = promtool_input_series(plan, names.WORKER_BUSY.name, worker=f"{pool}-1@a")
    ready = promtool_input_series(plan, names.QUEUE_MESSAGES.name, queue=queues[0], state="ready")
    duration = plan.alerts.saturated or DEFAULT_SATURATED
    waiting = select.recording_rule_selector(
        MESSAGES, f'queue=~"{regex_matching_any_name(queues)}"', 'state="ready"'
    )
    minutes = round(duration.total_seconds() / 60) + 20
    repetitions = f"x{minutes + 10}"
    return AlertRule(
        name="PoolSaturated",
        expr=f"{select.recording_rule_selector(BUSY, pool_matcher)} >= "
        f"{select.recording_rule_selector(SLOTS, pool_matcher)}\nand on (job) "
        f"sum by (job) ({waiting}) > 0",
        source=f"queues of [pools.{pool}]; for [alerts].saturated {format_duration(duration)}",
        wait=duration,
        severity="warning",
        summary=f"All slots of pool {pool} are busy, and tasks are waiting",
        description="{{ $value }} slots are busy. Add workers, or reduce the number or duration of tasks.",
        labels={"pool": pool},
        tests=(
            AlertTest(
                {
                    slots: f"4{repetitions}",
                    busy: (f"4{repetitions}", f"3{repetitions}"),
                    ready: f"1{repetitions}",
                },
                minutes=minutes,
            ),
            AlertTest(
                {
                    slots: f"1{repetitions}",
                    busy: f"1{repetitions}",
                    ready: (f"9{repetitions}", f"0{repetitions}"),
                },
                minutes=minutes,
            ),
        ),
    )


def schedule_rule_group(plan: Plan) -> RuleGroup:
    """Return the rules of the schedules."""
    select = PromqlSelectorBuilder(f'="{job_name(plan)}"')
    grouping = "by (job, schedule)"
    return RuleGroup(
        name="schedules",
        recordings=(
            RecordingRule(OVERDUE, f"max {grouping} ({select(names.SCHEDULE_OVERDUE)})"),
            RecordingRule(LAG, f"max {grouping} ({select(names.SCHEDULE_LAG)})"),
        ),
        alerts=tuple(_schedule_alerts(plan, select)),
    )


def _schedule_alerts(plan: Plan, select: PromqlSelectorBuilder) -> Iterator[AlertRule]:
    deadline = plan.beat.deadline
    bound = f"{deadline.total_seconds():g}"
    over = f"{deadline.total_seconds() + 1:g}"
    source = f"[beat].deadline {format_duration(deadline)}"
    overdue = promtool_input_series(plan, names.SCHEDULE_OVERDUE.name, schedule="s")
    yield AlertRule(
        name="ScheduleOverdue",
        expr=f"{select.recording_rule_selector(OVERDUE)} > {bound}",
        source=source,
        wait=MINUTE,
        severity="critical",
        summary="Schedule {{ $labels.schedule }} is overdue",
        description="It has been due for {{ $value | humanizeDuration }}. Either no beat of "
        + plan.name
        + " is the leader, or the leader cannot send.",
        tests=(AlertTest({overdue: (f"{over}x40", f"{bound}x40")}, labels={"schedule": "s"}),),
    )
    held_up = promtool_input_series(plan, names.SCHEDULE_HELD_UP.name, schedule="s")
    yield AlertRule(
        name="ScheduleSkipped",
        expr=f"max by (job, schedule) ({select(names.SCHEDULE_HELD_UP)}) >= 3",
        wait=5 * MINUTE,
        severity="warning",
        summary="Schedule {{ $labels.schedule }} keeps being skipped",
        description="Its last run has not finished, and has held up {{ $value }} occurrences.",
        tests=(AlertTest({held_up: ("3x40", "2x40")}, labels={"schedule": "s"}),),
    )
    lag = promtool_input_series(plan, names.SCHEDULE_LAG.name, schedule="s")
    sent = promtool_input_series(plan, names.SCHEDULE_SENT.name, schedule="s")
    yield AlertRule(
        name="ScheduleLate",
        # A daily schedule reports its last lag for a whole day, so only alert for the first hour.
        expr=f"{select.recording_rule_selector(LAG)} > {bound}\nand on (job, schedule) "
        f"time() - max by (job, schedule) ({select(names.SCHEDULE_SENT)}) < 3600",
        source=source,
        wait=MINUTE,
        severity="warning",
        summary="Schedule {{ $labels.schedule }} was sent late",
        description="It was sent {{ $value | humanizeDuration }} after its scheduled time.",
        tests=(
            AlertTest({lag: (f"{over}x40", f"{bound}x40"), sent: "600x40"}, labels={"schedule": "s"}),
            AlertTest(
                {lag: f"{over}x130", sent: ("7000x130", "600x130")}, minutes=120, labels={"schedule": "s"}
            ),
        ),
    )
