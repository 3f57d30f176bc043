"""Prometheus rules for the broker and its queues."""

from collections.abc import Iterator
from datetime import timedelta
from functools import partial

from celeriac.deploy.prometheus.rules import (
    MINUTE,
    AlertRule,
    AlertTest,
    PromqlSelectorBuilder,
    RecordingRule,
    RuleGroup,
    job_name,
    promtool_input_series,
)
from celeriac.observe.metrics import names
from celeriac.plan import Plan
from celeriac.plan.tables.queues import WhenFull
from celeriac.units import format_duration

MESSAGES = "celeriac:queue_messages:max"
OLDEST = "celeriac:queue_oldest_age_seconds:max"
CONSUMERS = "celeriac:queue_consumers:max"
MAX_WAIT = "celeriac:queue_max_wait_seconds:max"
PAUSED = "celeriac:queue_paused:max"
STARTS = "celeriac:queue_starts:rate5m"
BACKLOG = "celeriac:queue_backlog_seconds:ratio5m"

#: A queue is stuck when its oldest task has waited this many times `max_wait`.
STUCK_FACTOR = 10
#: The percentage of `max_length` at which a queue is nearly full.
FULL_PERCENT = 80


_READY = 'state="ready"'
_WHEN_FULL: dict[WhenFull, str] = {
    "block": "senders wait.",
    "reject": "senders get an error.",
    "spool": "senders spool their tasks to disk.",
}


def queue_rule_group(plan: Plan) -> RuleGroup:
    """Return the rules of the broker and its queues."""
    select = PromqlSelectorBuilder(f'="{job_name(plan)}"')
    grouping = "by (job, queue)"
    return RuleGroup(
        name="queues",
        recordings=(
            # Every host reports the same queues, so take the maximum instead of the sum.
            RecordingRule(MESSAGES, f"max by (job, queue, state) ({select(names.QUEUE_MESSAGES)})"),
            RecordingRule(OLDEST, f"max {grouping} ({select(names.QUEUE_OLDEST)})"),
            RecordingRule(CONSUMERS, f"max {grouping} ({select(names.QUEUE_CONSUMERS)})"),
            RecordingRule(MAX_WAIT, f"max {grouping} ({select(names.QUEUE_MAX_WAIT)})"),
            RecordingRule(PAUSED, f"max {grouping} ({select(names.QUEUE_PAUSED)})"),
            RecordingRule(STARTS, f"sum {grouping} (rate({select(names.WAIT, part='count')}[5m]))"),
            RecordingRule(
                BACKLOG,
                f"max {grouping} ({select.recording_rule_selector(MESSAGES, _READY)}) / "
                f"({select.recording_rule_selector(STARTS)} > 0)",
            ),
        ),
        alerts=tuple(_queue_and_broker_alerts(plan, select)),
    )


def _queue_and_broker_alerts(plan: Plan, select: PromqlSelectorBuilder) -> Iterator[AlertRule]:
    queue = next(iter(plan.queues), "celery")
    late = next((name for name, settings in plan.queues.items() if settings.max_wait is not None), None)
    letters = f'queue="{plan.letters.queue}"'
    # The dead-letter queue has a separate alert.
    task_queues = f'queue!="{plan.letters.queue}"'
    consumers = partial(_queue_metric_test_series, plan, names.QUEUE_CONSUMERS.name, queue)
    ready = _ready_count_test_series(plan, queue)
    yield _broker_down_alert(plan, select)
    if late is not None:
        yield from _latency_alerts(plan, select, late, task_queues)
    yield _stuck_queue_alert(plan, select, late, task_queues)
    yield from _full_queue_alerts(plan, select)
    yield from _blocked_and_unpublished_task_alerts(plan, select, queue)
    yield AlertRule(
        name="QueueUnread",
        expr=f"{select.recording_rule_selector(CONSUMERS, task_queues)} == 0\n"
        f"and on (job, queue) {select.recording_rule_selector(MESSAGES, task_queues, _READY)} > 0\n"
        + _unless_paused_clause(select),
        wait=5 * MINUTE,
        severity="critical",
        summary="Queue {{ $labels.queue }} has no workers",
        description="Tasks are waiting in {{ $labels.queue }}, but no " + plan.name + " worker consumes it.",
        tests=(
            # Only one of the two hosts reports the consumer.
            AlertTest(
                {consumers(): "0x40", ready: "3x40", consumers(host="b"): (None, "1x40")},
                labels={"queue": queue},
            ),
            AlertTest({consumers(): "0x40", ready: ("1x40", "0x40")}, labels={"queue": queue}),
            AlertTest(
                {
                    consumers(): "0x40",
                    ready: "3x40",
                    _queue_metric_test_series(plan, names.QUEUE_PAUSED.name, queue): (None, "1x40"),
                },
                labels={"queue": queue},
            ),
        ),
    )
    yield AlertRule(
        name="LettersUnrecorded",
        expr=f"max by (job, queue) ({select.recording_rule_selector(MESSAGES, letters, _READY)}) > 0",
        wait=10 * MINUTE,
        severity="warning",
        summary="Dead letters of " + plan.name + " are not being recorded",
        description="{{ $value }} dead letters are waiting in {{ $labels.queue }} for a recorder. They are not lost.",
        tests=(
            AlertTest(
                {_ready_count_test_series(plan, plan.letters.queue): ("2x40", "2x5 0x40")},
                labels={"queue": plan.letters.queue},
            ),
        ),
    )


def _broker_down_alert(plan: Plan, select: PromqlSelectorBuilder) -> AlertRule:
    return AlertRule(
        name="BrokerDown",
        expr=f"max by (job) ({select(names.BROKER_UP)}) == 0",
        wait=MINUTE,
        severity="critical",
        summary="The broker of " + plan.name + " is unreachable",
        description="No host can reach the broker. Tasks can neither be sent to it nor fetched from it.",
        tests=(
            AlertTest(
                {
                    promtool_input_series(plan, names.BROKER_UP.name): ("1x5 0x40", "0x40"),
                    promtool_input_series(plan, names.BROKER_UP.name, host="b"): (None, "1x40"),
                }
            ),
        ),
    )


def _latency_alerts(
    plan: Plan, select: PromqlSelectorBuilder, queue: str, task_queues: str
) -> Iterator[AlertRule]:
    bound = plan.queues[queue].max_wait
    assert bound is not None
    allowed = f"{bound.total_seconds():g}"
    max_wait_series = {_queue_metric_test_series(plan, names.QUEUE_MAX_WAIT.name, queue): f"{allowed}x40"}
    oldest = _queue_metric_test_series(plan, names.QUEUE_OLDEST.name, queue)
    yield AlertRule(
        name="QueueLate",
        expr=f"{select.recording_rule_selector(OLDEST, task_queues)}\n"
        f"> on (job, queue) {select.recording_rule_selector(MAX_WAIT)}\n{_unless_paused_clause(select)}",
        source="[queues.NAME].max_wait",
        wait=MINUTE,
        severity="warning",
        summary="Tasks in queue {{ $labels.queue }} are waiting too long",
        description="The oldest task has waited {{ $value | humanizeDuration }}, longer than max_wait in the plan "
        f"of {plan.name}.",
        tests=(
            AlertTest(
                {
                    **max_wait_series,
                    oldest: (f"{_test_value_just_above_threshold(bound)}x40", f"{allowed}x40"),
                },
                labels={"queue": queue},
            ),
        ),
    )
    runs = promtool_input_series(plan, f"{names.WAIT.name}_count", queue=queue)
    yield AlertRule(
        name="QueueBacklog",
        expr=f"{select.recording_rule_selector(BACKLOG, task_queues)}\n"
        f"> on (job, queue) {select.recording_rule_selector(MAX_WAIT)}\n{_unless_paused_clause(select)}",
        source="[queues.NAME].max_wait",
        wait=10 * MINUTE,
        severity="warning",
        summary="Queue {{ $labels.queue }} has a backlog that its workers cannot clear in time",
        description="At the current throughput, clearing the backlog will take {{ $value | humanizeDuration }}, "
        f"longer than max_wait in the plan of {plan.name}.",
        tests=(
            # One task starts per second, and the backlog is one task more than `max_wait` allows.
            AlertTest(
                {
                    **max_wait_series,
                    runs: "0+60x40",
                    _ready_count_test_series(plan, queue): (
                        f"{bound.total_seconds() + 1:g}x40",
                        f"{bound.total_seconds() / 2:g}x40",
                    ),
                },
                labels={"queue": queue},
            ),
        ),
    )


def _stuck_queue_alert(
    plan: Plan, select: PromqlSelectorBuilder, late: str | None, task_queues: str
) -> AlertRule:
    oldest, bound = (
        select.recording_rule_selector(OLDEST, task_queues),
        plan.alerts.oldest_age.total_seconds(),
    )
    unbounded = next(
        (name for name, settings in plan.queues.items() if settings.max_wait is None), "undeclared"
    )
    tests = [
        AlertTest(
            {
                _queue_metric_test_series(plan, names.QUEUE_OLDEST.name, unbounded): (
                    f"{_test_value_just_above_threshold(plan.alerts.oldest_age)}x40",
                    f"{bound:g}x40",
                )
            },
            labels={"queue": unbounded},
        )
    ]
    if late is not None:
        allowed = plan.queues[late].max_wait or timedelta()
        max_wait_series = {
            _queue_metric_test_series(
                plan, names.QUEUE_MAX_WAIT.name, late
            ): f"{allowed.total_seconds():g}x40"
        }
        series = _queue_metric_test_series(plan, names.QUEUE_OLDEST.name, late)
        tests.append(
            AlertTest(
                {
                    **max_wait_series,
                    series: (
                        f"{_test_value_just_above_threshold(STUCK_FACTOR * allowed)}x40",
                        f"{(STUCK_FACTOR * allowed).total_seconds():g}x40",
                    ),
                },
                labels={"queue": late},
            )
        )
    return AlertRule(
        name="QueueStuck",
        expr=f"({oldest} > on (job, queue) {STUCK_FACTOR} * {select.recording_rule_selector(MAX_WAIT)}\n"
        f"or ({oldest} unless on (job, queue) {select.recording_rule_selector(MAX_WAIT)}) > "
        f"{bound:g})\n{_unless_paused_clause(select)}",
        source=f"{STUCK_FACTOR} times [queues.NAME].max_wait, or for a queue without it, [alerts].oldest_age "
        + format_duration(plan.alerts.oldest_age),
        wait=5 * MINUTE,
        severity="critical",
        summary="Queue {{ $labels.queue }} is stuck",
        description="The oldest task has waited {{ $value | humanizeDuration }}.",
        tests=tuple(tests),
    )


def _full_queue_alerts(plan: Plan, select: PromqlSelectorBuilder) -> Iterator[AlertRule]:
    for name, queue in plan.queues.items():
        if queue.max_length is None:
            continue
        threshold = queue.max_length * FULL_PERCENT // 100
        yield AlertRule(
            name="QueueFull",
            expr=f"sum by (job, queue) ({select.recording_rule_selector(MESSAGES, _queue_label_matcher(name))}) "
            f"> {threshold}",
            source=f"{FULL_PERCENT}% of [queues.{name}].max_length",
            wait=5 * MINUTE,
            severity="warning",
            summary="Queue {{ $labels.queue }} is nearly full",
            description="It contains {{ $value }} tasks, and its limit is "
            + str(queue.max_length)
            + ". When it is full, "
            + _WHEN_FULL[queue.when_full],
            tests=(
                # Two hosts report the same queue, which must not be counted twice.
                AlertTest(
                    {
                        _ready_count_test_series(plan, name): (f"{threshold + 1}x40", f"{threshold}x40"),
                        _ready_count_test_series(plan, name, host="b"): (None, f"{threshold}x40"),
                    },
                    labels={"queue": name},
                ),
            ),
        )


def _blocked_and_unpublished_task_alerts(
    plan: Plan, select: PromqlSelectorBuilder, queue: str
) -> Iterator[AlertRule]:
    """Yield the alerts for tasks that the broker's queue lengths do not include."""
    store_up = promtool_input_series(plan, names.STORE_UP.name, store="outbox")
    yield AlertRule(
        name="StoreDown",
        expr=f"max by (job, store) ({select(names.STORE_UP)}) == 0",
        wait=2 * MINUTE,
        severity="critical",
        summary="A task store of " + plan.name + " is unreachable: {{ $labels.store }}",
        description="No host can read this store. Its tasks are missing from the metrics, and may not be running.",
        tests=(
            AlertTest(
                {
                    store_up: ("1x5 0x40", "0x40"),
                    promtool_input_series(plan, names.STORE_UP.name, host="b", store="outbox"): (
                        None,
                        "1x40",
                    ),
                },
                labels={"store": "outbox"},
            ),
        ),
    )

    def oldest_blocked_age_test_series(reason: str) -> str:
        return promtool_input_series(plan, names.QUEUE_BLOCKED_OLDEST.name, queue=queue, reason=reason)

    # Waiting for a limit is normal, so `max_wait` would be too strict. Pauses and dependencies can last for days.
    threshold = plan.alerts.oldest_age
    by_limits = select(names.QUEUE_BLOCKED_OLDEST, 'reason=~"concurrency|rate"')
    too_old = f"{_test_value_just_above_threshold(threshold)}x40"
    yield AlertRule(
        name="TasksBlocked",
        expr=f"max by (job, queue, reason) ({by_limits}) > {threshold.total_seconds():g}",
        source=f"[alerts].oldest_age {format_duration(threshold)}",
        wait=10 * MINUTE,
        severity="warning",
        summary="A {{ $labels.reason }} limit is blocking tasks in queue {{ $labels.queue }}",
        description="The oldest blocked task has waited {{ $value | humanizeDuration }}.",
        tests=(
            AlertTest(
                {
                    oldest_blocked_age_test_series("concurrency"): (too_old, None),
                    oldest_blocked_age_test_series("rate"): (None, f"{threshold.total_seconds():g}x40"),
                    oldest_blocked_age_test_series("event"): (None, too_old),
                },
                labels={"queue": queue, "reason": "concurrency"},
            ),
        ),
    )
    staged = promtool_input_series(plan, names.QUEUE_STAGED.name, queue=queue, store="spool")
    # A busy outbox is rarely empty when it is scraped, so require that the count is not going down either.
    count = select(names.QUEUE_STAGED)
    yield AlertRule(
        name="TasksNotPublished",
        expr=f"max by (job, queue, store) ({count} > 0 and resets({count}[5m]) == 0)",
        wait=10 * MINUTE,
        severity="warning",
        summary="Tasks for queue {{ $labels.queue }} are not reaching the broker",
        description="{{ $value }} tasks are waiting in the {{ $labels.store }}.",
        tests=(
            AlertTest(
                {staged: ("1+1x40", " ".join(["3 1"] * 20))}, labels={"queue": queue, "store": "spool"}
            ),
        ),
    )


def _unless_paused_clause(select: PromqlSelectorBuilder) -> str:
    return f"unless on (job, queue) {select.recording_rule_selector(PAUSED)}"


def _queue_label_matcher(queue: str) -> str:
    return f'queue="{queue}"'


def _ready_count_test_series(plan: Plan, queue: str, host: str = "a") -> str:
    return promtool_input_series(plan, names.QUEUE_MESSAGES.name, host=host, queue=queue, state="ready")


def _queue_metric_test_series(plan: Plan, name: str, queue: str, host: str = "a") -> str:
    return promtool_input_series(plan, name, host=host, queue=queue)


def _test_value_just_above_threshold(span: timedelta) -> str:
    return f"{span.total_seconds() * 1.01:g}"
