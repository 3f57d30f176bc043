"""The Grafana dashboards for individual queues, tasks and pools."""

from celeriac.deploy.grafana.dashboards import (
    SELECT,
    PanelRow,
    build_dashboard,
    fixed_options_template_variable,
    query_template_variable,
)
from celeriac.deploy.grafana.panels import (
    ORANGE,
    RED,
    Json,
    Panel,
    PromQlQuery,
    heatmap_panel,
    stat_panel,
    table_panel,
    time_series_panel,
)
from celeriac.deploy.prometheus.rules import add_pool_label_from_worker_name
from celeriac.observe.metrics import names
from celeriac.plan import Plan

_QUEUE = 'queue=~"$queue"'


_RATE = "[$__rate_interval]"
_TASK = 'task=~"$task"'
_WORKER = 'worker=~"($pool)-[0-9]+@.*"'


def queue_dashboard(plan: Plan) -> Json:
    """Return the queue dashboard."""
    options_query = f"label_values({SELECT(names.QUEUE_MESSAGES)}, queue)"
    rows = (
        _queue_summary_row(),
        _queue_backlog_panel_row(),
        _queue_latency_panel_row(),
        _blocked_and_unpublished_tasks_panel_row(),
        PanelRow(9, (_queue_table_panel(),)),
    )
    return build_dashboard(
        plan,
        "queue",
        "Backlog, latency and consumers of each queue.",
        rows,
        query_template_variable("queue", options_query),
    )


def _queue_message_count_query(state: str) -> str:
    selector = SELECT(names.QUEUE_MESSAGES, _QUEUE, f'state="{state}"')
    return f"max by (queue) ({selector})"


def _queue_summary_row() -> PanelRow:
    return PanelRow(
        4,
        (
            stat_panel(
                "Ready", "Tasks that are waiting for a worker.", f"sum({_queue_message_count_query('ready')})"
            ),
            stat_panel(
                "Delayed",
                "Tasks that are scheduled for later, such as retries and countdowns.",
                f"sum({_queue_message_count_query('delayed')}) or vector(0)",
            ),
            stat_panel(
                "In flight",
                "Tasks that workers have fetched but not finished. Some brokers only report a total for all queues.",
                f"sum({_queue_message_count_query('unacked')}) or max({SELECT(names.BROKER_UNACKED)}) or vector(0)",
            ),
            stat_panel(
                "Oldest",
                "How long the oldest ready task has waited.",
                f"max({SELECT(names.QUEUE_OLDEST, _QUEUE)})",
                unit="s",
            ),
            stat_panel(
                "Consumers",
                "Workers that consume the selected queues.",
                f"sum(max by (queue) ({SELECT(names.QUEUE_CONSUMERS, _QUEUE)}))",
            ),
            stat_panel(
                "Dead letters",
                "Dead letters that have not been replayed or discarded.",
                f"sum(max by (queue) ({SELECT(names.LETTERS, _QUEUE)})) or vector(0)",
                steps=(("orange", 1),),
            ),
        ),
    )


def _queue_backlog_panel_row() -> PanelRow:
    sent = f"sum by (queue) (rate({SELECT(names.SUBMISSIONS, _QUEUE)}{_RATE}))"
    started = f"sum by (queue) (rate({SELECT(names.WAIT, _QUEUE, part='count')}{_RATE}))"
    states = ("ready", "delayed", "unacked")
    return PanelRow(
        9,
        (
            time_series_panel(
                "Messages",
                "Messages at the broker, by state.",
                *(
                    PromQlQuery(_queue_message_count_query(state), f"{{{{queue}}}} {state}")
                    for state in states
                ),
            ),
            time_series_panel(
                "Sent and started, per second",
                "Retries and redeliveries count as started, but not as sent.",
                PromQlQuery(sent, "{{queue}} sent"),
                PromQlQuery(started, "{{queue}} started"),
            ),
            time_series_panel(
                "Time to clear the backlog",
                "Estimated from the rate at which tasks are starting.",
                PromQlQuery(f"{_queue_message_count_query('ready')} / ({started} > 0)", "{{queue}}"),
                unit="s",
            ),
        ),
    )


def _queue_latency_panel_row() -> PanelRow:
    buckets = SELECT(names.WAIT, _QUEUE, part="bucket")
    waits = f"sum by (queue, le) (rate({buckets}{_RATE}))"
    return PanelRow(
        9,
        (
            time_series_panel(
                "Oldest message and max_wait",
                "A queue is late when its oldest task has waited longer than max_wait.",
                PromQlQuery(f"max by (queue) ({SELECT(names.QUEUE_OLDEST, _QUEUE)})", "{{queue}}"),
                PromQlQuery(f"max by (queue) ({SELECT(names.QUEUE_MAX_WAIT, _QUEUE)})", "{{queue}} max_wait"),
                unit="s",
            ),
            time_series_panel(
                "Queue latency",
                "The time from sending a task, or from its ETA, to its start.",
                *(
                    PromQlQuery(f"histogram_quantile({quantile}, {waits})", f"{{{{queue}}}} {legend}")
                    for quantile, legend in ((0.5, "p50"), (0.95, "p95"), (0.99, "p99"))
                ),
                unit="s",
            ),
            heatmap_panel(
                "Queue latency distribution",
                "Runs by waiting time.",
                f"sum by (le) (increase({buckets}{_RATE}))",
            ),
        ),
    )


def _blocked_and_unpublished_tasks_panel_row() -> PanelRow:
    def max_by_label_query(family: names.MetricFamily, label: str) -> PromQlQuery:
        return PromQlQuery(
            f"max by (queue, {label}) ({SELECT(family, _QUEUE)})", f"{{{{queue}}}} {{{{{label}}}}}"
        )

    return PanelRow(
        9,
        (
            time_series_panel(
                "Blocked tasks",
                "Tasks that are waiting for a limit, a batch, a dependency or an event. More workers do not help.",
                max_by_label_query(names.QUEUE_BLOCKED, "reason"),
            ),
            time_series_panel(
                "Oldest blocked task",
                "How long the oldest blocked task has waited.",
                max_by_label_query(names.QUEUE_BLOCKED_OLDEST, "reason"),
                unit="s",
            ),
            time_series_panel(
                "Tasks not yet published",
                "Accepted tasks that have not reached the broker, such as those in the spool or the outbox.",
                max_by_label_query(names.QUEUE_STAGED, "store"),
            ),
        ),
    )


def _queue_table_panel() -> Panel:
    return table_panel(
        "Queues",
        "The current state of the selected queues.",
        ("ready", PromQlQuery(_queue_message_count_query("ready")), "short"),
        ("oldest", PromQlQuery(f"max by (queue) ({SELECT(names.QUEUE_OLDEST, _QUEUE)})"), "s"),
        ("max_wait", PromQlQuery(f"max by (queue) ({SELECT(names.QUEUE_MAX_WAIT, _QUEUE)})"), "s"),
        ("consumers", PromQlQuery(f"max by (queue) ({SELECT(names.QUEUE_CONSUMERS, _QUEUE)})"), "short"),
        ("dead letters", PromQlQuery(f"max by (queue) ({SELECT(names.LETTERS, _QUEUE)})"), "short"),
        key="queue",
    )


def task_dashboard(plan: Plan) -> Json:
    """Return the task dashboard."""
    options_query = f"label_values({SELECT(names.RUN, part='count')}, task)"
    rows = (
        _task_summary_row(plan),
        _task_outcome_panel_row(),
        _task_run_time_panel_row(),
        PanelRow(10, (_task_table_panel(),)),
    )
    return build_dashboard(
        plan,
        "task",
        "Outcomes, run time and payload size of each task.",
        rows,
        query_template_variable("task", options_query),
    )


def _counter_total_in_time_range_query(family: names.MetricFamily) -> str:
    return f"(sum(increase({SELECT(family, _TASK)}[$__range])) or vector(0))"


def _task_summary_row(plan: Plan) -> PanelRow:
    failed, done = (
        _counter_total_in_time_range_query(names.FAILURES),
        _counter_total_in_time_range_query(names.COMPLETIONS),
    )
    runs = SELECT(names.RUN, _TASK, part="bucket")
    return PanelRow(
        4,
        (
            stat_panel(
                "Sent",
                "Tasks accepted by the broker in the selected period.",
                _counter_total_in_time_range_query(names.SUBMISSIONS),
            ),
            stat_panel("Completed", "Runs that succeeded.", done),
            stat_panel("Failed", "Tasks that failed permanently.", failed, steps=(("orange", 1),)),
            stat_panel(
                "Retries", "Runs that ended in a retry.", _counter_total_in_time_range_query(names.RETRIES)
            ),
            stat_panel(
                "Failures",
                "The share of finished tasks that failed permanently.",
                f"{failed} / ({failed} + {done} > 0)",
                unit="percentunit",
                steps=(("red", plan.alerts.failures / 100),),
            ),
            stat_panel(
                "Run time, p95",
                "The 95th percentile of run times in the selected period.",
                f"histogram_quantile(0.95, sum by (le) (increase({runs}[$__range])))",
                unit="s",
            ),
        ),
    )


def _task_outcome_panel_row() -> PanelRow:
    def rate_by_task_query(family: names.MetricFamily) -> str:
        return f"sum by (task) (rate({SELECT(family, _TASK)}{_RATE}))"

    failed, done = rate_by_task_query(names.FAILURES), rate_by_task_query(names.COMPLETIONS)
    dropped = f"sum by (task, reason) (rate({SELECT(names.DROPS, _TASK)}{_RATE}))"
    return PanelRow(
        9,
        (
            time_series_panel(
                "Completed, per second",
                "Runs that succeeded.",
                PromQlQuery(done, "{{task}}"),
                stacked=True,
            ),
            time_series_panel(
                "Failed, retried and dropped, per second",
                "Runs that did not succeed.",
                PromQlQuery(failed, "{{task}} failed"),
                PromQlQuery(rate_by_task_query(names.RETRIES), "{{task}} retried"),
                PromQlQuery(dropped, "{{task}} {{reason}}"),
            ),
            time_series_panel(
                "Failures",
                "The share of finished tasks that failed permanently.",
                PromQlQuery(f"{failed} / ({failed} + {done} > 0 or {failed} > 0)", "{{task}}"),
                unit="percentunit",
                maximum=1,
            ),
        ),
    )


def _task_run_time_panel_row() -> PanelRow:
    buckets = SELECT(names.RUN, _TASK, part="bucket")
    runs = f"sum by (task, le) (rate({buckets}{_RATE}))"
    sizes = f"sum by (task, le) (rate({SELECT(names.PAYLOAD, _TASK, part='bucket')}{_RATE}))"
    return PanelRow(
        9,
        (
            time_series_panel(
                "Run time",
                "Includes failed runs.",
                *(
                    PromQlQuery(f"histogram_quantile({quantile}, {runs})", f"{{{{task}}}} {legend}")
                    for quantile, legend in ((0.5, "p50"), (0.95, "p95"), (0.99, "p99"))
                ),
                unit="s",
            ),
            heatmap_panel(
                "Run time distribution", "Runs by duration.", f"sum by (le) (increase({buckets}{_RATE}))"
            ),
            time_series_panel(
                "Payload size, p99",
                "Store arguments larger than a few kilobytes elsewhere, and pass a reference.",
                PromQlQuery(f"histogram_quantile(0.99, {sizes})", "{{task}}"),
                unit="bytes",
            ),
        ),
    )


def _task_table_panel() -> Panel:
    def task_count_query(family: names.MetricFamily) -> PromQlQuery:
        return PromQlQuery(f"sum by (task) (increase({SELECT(family, _TASK)}[$__range]))")

    spent = SELECT(names.RUN, _TASK, part="sum")
    runs = SELECT(names.RUN, _TASK, part="count")
    return table_panel(
        "Tasks",
        "Totals for each task in the selected period.",
        ("sent", task_count_query(names.SUBMISSIONS), "short"),
        ("completed", task_count_query(names.COMPLETIONS), "short"),
        ("failed", task_count_query(names.FAILURES), "short"),
        ("retried", task_count_query(names.RETRIES), "short"),
        (
            "mean run time",
            PromQlQuery(
                f"sum by (task) (increase({spent}[$__range])) / (sum by (task) (increase({runs}[$__range])) > 0)"
            ),
            "s",
        ),
        ("slots in use", PromQlQuery(f"sum by (task) (rate({spent}[$__range]))"), "short"),
        key="task",
    )


def pool_dashboard(plan: Plan) -> Json:
    """Return the pool dashboard."""
    rows = (_pool_summary_row(), _pool_usage_row(), PanelRow(10, (_worker_table_panel(),)))
    return build_dashboard(
        plan,
        "pool",
        "Workers and slot usage of each pool.",
        rows,
        fixed_options_template_variable("pool", tuple(plan.pools)),
    )


def _metric_sum_over_workers_query(family: names.MetricFamily) -> str:
    return f"sum({SELECT(family, _WORKER)})"


def _pool_summary_row() -> PanelRow:
    return PanelRow(
        4,
        (
            stat_panel(
                "Workers",
                "Workers that are ready to run tasks.",
                _metric_sum_over_workers_query(names.WORKER_UP),
            ),
            stat_panel(
                "Not ready",
                "Workers that are starting, stopping, hung or unable to consume.",
                f"count({SELECT(names.WORKER_UP, _WORKER)} == 0) or vector(0)",
                steps=((ORANGE, 1),),
            ),
            stat_panel(
                "Slots",
                "The number of tasks that can run concurrently.",
                _metric_sum_over_workers_query(names.WORKER_SLOTS),
            ),
            stat_panel("Busy", "Tasks that are running.", _metric_sum_over_workers_query(names.WORKER_BUSY)),
            stat_panel(
                "Busy slots",
                "The share of slots that are running a task.",
                f"{_metric_sum_over_workers_query(names.WORKER_BUSY)} / "
                f"{_metric_sum_over_workers_query(names.WORKER_SLOTS)}",
                unit="percentunit",
                steps=((ORANGE, 0.9),),
            ),
            stat_panel(
                "Oldest heartbeat",
                "The longest time since any worker's last heartbeat.",
                f"max({SELECT(names.WORKER_BEAT_AGE, _WORKER)})",
                unit="s",
                steps=((ORANGE, 10), (RED, 30)),
            ),
        ),
    )


def _pool_usage_row() -> PanelRow:
    def sum_by_pool_query(family: names.MetricFamily) -> str:
        return f"sum by (pool) ({add_pool_label_from_worker_name(SELECT(family, _WORKER))})"

    return PanelRow(
        9,
        (
            time_series_panel(
                "Workers",
                "Workers that are ready to run tasks.",
                PromQlQuery(sum_by_pool_query(names.WORKER_UP), "{{pool}}"),
            ),
            time_series_panel(
                "Slots",
                "Total and busy slots.",
                PromQlQuery(sum_by_pool_query(names.WORKER_SLOTS), "{{pool}} slots"),
                PromQlQuery(sum_by_pool_query(names.WORKER_BUSY), "{{pool}} busy"),
            ),
            time_series_panel(
                "Busy slots",
                "Add workers if this stays at 100% while tasks are waiting.",
                PromQlQuery(
                    f"{sum_by_pool_query(names.WORKER_BUSY)} / {sum_by_pool_query(names.WORKER_SLOTS)}",
                    "{{pool}}",
                ),
                unit="percentunit",
                maximum=1,
            ),
        ),
    )


def _worker_table_panel() -> Panel:
    def max_by_worker_query(family: names.MetricFamily) -> PromQlQuery:
        return PromQlQuery(f"max by (worker) ({SELECT(family, _WORKER)})")

    return table_panel(
        "Workers",
        "The current state of each worker.",
        ("up", max_by_worker_query(names.WORKER_UP), "bool_yes_no"),
        ("slots", max_by_worker_query(names.WORKER_SLOTS), "short"),
        ("busy", max_by_worker_query(names.WORKER_BUSY), "short"),
        ("heartbeat age", max_by_worker_query(names.WORKER_BEAT_AGE), "s"),
        key="worker",
    )
