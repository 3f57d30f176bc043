"""The Grafana dashboard that summarizes the health of the whole system."""

from celeriac.deploy.grafana.dashboards import SELECT, PanelRow, build_dashboard
from celeriac.deploy.grafana.panels import (
    BAD_ABOVE_ZERO,
    GREEN,
    RED,
    Json,
    Panel,
    PromQlQuery,
    stat_panel,
    table_panel,
    time_series_panel,
    up_down_status_panel,
)
from celeriac.deploy.prometheus.rules import add_pool_label_from_worker_name
from celeriac.observe.metrics import names
from celeriac.plan import Plan

_RATE = "[$__rate_interval]"


def overview_dashboard(plan: Plan) -> Json:
    """Return the overview dashboard."""
    rows = [_health_summary_panel_row(plan), _throughput_row(), _queue_backlog_and_latency_row(plan)]
    if plan.schedules or plan.beat.replicas:
        rows.append(PanelRow(8, (_schedule_table_panel(),)))
    return build_dashboard(plan, "overview", "Overall health, throughput and latency.", tuple(rows))


def _health_summary_panel_row(plan: Plan) -> PanelRow:
    letters = plan.letters.queue
    ready = SELECT(names.QUEUE_MESSAGES, 'state="ready"', f'queue!="{letters}"')
    oldest, allowed = SELECT(names.QUEUE_OLDEST), SELECT(names.QUEUE_MAX_WAIT)
    late = f"max by (queue) ({oldest}) > on (queue) max by (queue) ({allowed})"
    failed = f"sum(increase({SELECT(names.FAILURES)}[$__range]))"
    done = f"sum(increase({SELECT(names.COMPLETIONS)}[$__range]))"
    return PanelRow(
        4,
        (
            up_down_status_panel(
                "Broker",
                "Whether any host can reach the broker.",
                f"max({SELECT(names.BROKER_UP)})",
                bad="down",
                good="up",
            ),
            stat_panel(
                "Late queues",
                "Queues whose oldest task has waited longer than max_wait.",
                f"count({late}) or vector(0)",
                steps=((RED, 1),),
            ),
            stat_panel(
                "Messages ready",
                "Tasks in all queues that are waiting for a worker.",
                f"sum(max by (queue) ({ready}))",
            ),
            stat_panel(
                "Success",
                "The share of finished tasks that succeeded in the selected period.",
                f"1 - ({failed} or vector(0)) / ((({failed} or vector(0)) + ({done} or vector(0))) > 0)",
                unit="percentunit",
                steps=((RED, 0), (GREEN, 1 - plan.alerts.failures / 100)),
            ),
            stat_panel(
                "Dead letters",
                "Dead letters that have not been replayed or discarded.",
                f"sum(max by (queue) ({SELECT(names.LETTERS)})) or vector(0)",
                steps=BAD_ABOVE_ZERO,
            ),
            stat_panel("Workers", "Workers that are ready to run tasks.", f"sum({SELECT(names.WORKER_UP)})"),
            stat_panel(
                "Busy slots",
                "The share of all slots that are running a task.",
                f"sum({SELECT(names.WORKER_BUSY)}) / sum({SELECT(names.WORKER_SLOTS)})",
                unit="percentunit",
            ),
            stat_panel(
                "Alerts",
                "Alerts that are firing.",
                'count(ALERTS{job="$job",alertstate="firing"}) or vector(0)',
                steps=((RED, 1),),
            ),
        ),
    )


def _throughput_row() -> PanelRow:
    ended = (
        (names.COMPLETIONS, "completed"),
        (names.FAILURES, "failed"),
        (names.RETRIES, "retried"),
    )
    return PanelRow(
        9,
        (
            time_series_panel(
                "Task outcomes per second",
                "Finished runs, by outcome.",
                *(PromQlQuery(f"sum(rate({SELECT(family)}{_RATE}))", legend) for family, legend in ended),
                stacked=True,
            ),
            time_series_panel(
                "Sent and finished, per second",
                "Queues grow while tasks are sent faster than they finish.",
                PromQlQuery(f"sum(rate({SELECT(names.SUBMISSIONS)}{_RATE}))", "sent"),
                PromQlQuery(
                    f"sum(rate({SELECT(names.COMPLETIONS)}{_RATE})) "
                    f"+ (sum(rate({SELECT(names.FAILURES)}{_RATE})) or vector(0))",
                    "finished",
                ),
            ),
            time_series_panel(
                "Busy slots by pool",
                "The share of each pool's slots that are running a task.",
                PromQlQuery(
                    f"sum by (pool) ({add_pool_label_from_worker_name(SELECT(names.WORKER_BUSY))}) "
                    f"/ sum by (pool) ({add_pool_label_from_worker_name(SELECT(names.WORKER_SLOTS))})",
                    "{{pool}}",
                ),
                unit="percentunit",
                maximum=1,
            ),
        ),
    )


def _queue_backlog_and_latency_row(plan: Plan) -> PanelRow:
    task_queues = f'queue!="{plan.letters.queue}"'
    ready = SELECT(names.QUEUE_MESSAGES, 'state="ready"', task_queues)
    waits = SELECT(names.WAIT, part="bucket")
    return PanelRow(
        9,
        (
            time_series_panel(
                "Ready messages by queue",
                "Tasks that are waiting for a worker.",
                PromQlQuery(f"max by (queue) ({ready})", "{{queue}}"),
            ),
            time_series_panel(
                "Oldest message by queue",
                "How long the oldest ready task has waited.",
                PromQlQuery(f"max by (queue) ({SELECT(names.QUEUE_OLDEST, task_queues)})", "{{queue}}"),
                unit="s",
            ),
            time_series_panel(
                "Queue latency, p95",
                "The time from sending a task to its start.",
                PromQlQuery(
                    f"histogram_quantile(0.95, sum by (queue, le) (rate({waits}{_RATE})))", "{{queue}}"
                ),
                unit="s",
            ),
        ),
    )


def _schedule_table_panel() -> Panel:
    return table_panel(
        "Schedules",
        "When each schedule was last sent, how late that was, and whether it is overdue.",
        ("overdue", PromQlQuery(f"max by (schedule) ({SELECT(names.SCHEDULE_OVERDUE)})"), "s"),
        ("last sent late by", PromQlQuery(f"max by (schedule) ({SELECT(names.SCHEDULE_LAG)})"), "s"),
        (
            "last sent",
            PromQlQuery(f"max by (schedule) ({SELECT(names.SCHEDULE_SENT)}) * 1000"),
            "dateTimeFromNow",
        ),
        key="schedule",
    )
