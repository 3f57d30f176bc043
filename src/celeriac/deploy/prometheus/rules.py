"""Building blocks for Prometheus rules and their promtool tests."""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from typing import Literal

import msgspec

from celeriac.deploy.yaml import CommentedValue, YamlMap
from celeriac.observe.metrics.names import MetricFamily
from celeriac.plan import Plan
from celeriac.units import format_duration

#: Matches a worker name such as "web-1@host", and captures the pool.
WORKER = "(.+)-[0-9]+@.*"


Severity = Literal["critical", "warning"]
MINUTE = timedelta(minutes=1)


def job_name(plan: Plan) -> str:
    """Return the Prometheus job. Environments have their own, so that staging cannot hide an outage in production."""
    return plan.name if plan.environment in (None, "production") else f"{plan.name}-{plan.environment}"


class PromqlSelectorBuilder:
    """Builds PromQL selectors for one job.

    Args:
        job: The matcher for the job label, such as `="shop"`.
    """

    def __init__(self, job: str) -> None:
        self._job = job

    def __call__(self, family: MetricFamily, *matchers: str, part: str = "") -> str:
        """Return a selector for a metric.

        Args:
            family: The metric.
            matchers: Label matchers, such as `state="ready"`.
            part: For a histogram, "bucket", "count" or "sum".

        Raises:
            ValueError: If the metric has no such label or part.
        """
        known_labels = {*family.labels, *(("le",) if part == "bucket" else ())}
        for matcher in matchers:
            if matcher.partition("=")[0].rstrip("!") not in known_labels:
                raise ValueError(f"{family.name} has no label for {matcher}")
        if bool(part) != (family.kind == "histogram"):
            raise ValueError(f"{family.name} is a {family.kind}, which has no part {part!r}")
        name = family.name + ("_total" if family.kind == "counter" else f"_{part}" if part else "")
        return f"{name}{{{','.join((f'job{self._job}', *matchers))}}}"

    def recording_rule_selector(self, name: str, *matchers: str) -> str:
        """Return a selector for the result of a recording rule."""
        return f"{name}{{{','.join((f'job{self._job}', *matchers))}}}"

    @property
    def up_metric_selector(self) -> str:
        """The selector for the job's `up` metric."""
        return f"up{{job{self._job}}}"


def add_pool_label_from_worker_name(expression: str) -> str:
    """Wrap an expression so that each series gets a `pool` label, derived from its `worker` label."""
    return f'label_replace({expression}, "pool", "$1", "worker", "{WORKER}")'


class RecordingRule(msgspec.Struct, frozen=True):
    """A recording rule. By convention, its name has the form level:metric:operation."""

    name: str
    expr: str


class AlertTest(msgspec.Struct, frozen=True):
    """A promtool test for an alert: one input that makes it fire and one that does not.

    Attributes:
        series: The values of each series, one minute apart, in promtool's notation ("0+1x10"). If they differ between
            the two inputs, they are a pair: those with which the alert fires, and those with which it does not.
            None leaves the series out.
        minutes: When to evaluate the alert.
        labels: The labels that the firing alert must have, in addition to job and severity.
    """

    series: Mapping[str, str | tuple[str | None, str | None]]
    minutes: int = 30
    labels: dict[str, str] = {}


class AlertRule(msgspec.Struct, frozen=True, kw_only=True):
    """An alerting rule with its tests.

    Attributes:
        name: The CamelCase name, without the prefix "Celeriac".
        wait: How long the condition must hold before the alert fires.
        source: The plan key that sets the threshold, if there is one.
        labels: Labels to add to the severity and to those of the expression.
    """

    name: str
    expr: str
    wait: timedelta
    severity: Severity
    summary: str
    description: str
    tests: tuple[AlertTest, ...]
    source: str = ""
    labels: dict[str, str] = {}

    @property
    def full_name(self) -> str:
        """The alert's full name in Prometheus."""
        return f"Celeriac{self.name}"

    def runbook_url(self, pages: str) -> str:
        """Return the runbook's URL. `pages` is either one page with a heading per alert, or a directory of pages."""
        if pages.endswith((".md", ".html")):
            return f"{pages}#{self.full_name.lower()}"
        return f"{pages.rstrip('/')}/{re.sub(r'(?<!^)(?=[A-Z])', '-', self.name).lower()}.md"


class RuleGroup(msgspec.Struct, frozen=True, kw_only=True):
    """A rule group. Prometheus evaluates it in order, so its alerts can use its recording rules."""

    name: str
    recordings: tuple[RecordingRule, ...] = ()
    alerts: tuple[AlertRule, ...] = ()


def rules_file_content(plan: Plan, groups: tuple[RuleGroup, ...]) -> YamlMap:
    """Return the content of a Prometheus rule file."""
    return {
        "groups": [
            {"name": f"{job_name(plan)}: {group.name}", "rules": list(_rule_group_yaml_entries(plan, group))}
            for group in groups
        ]
    }


def _rule_group_yaml_entries(plan: Plan, group: RuleGroup) -> Iterator[YamlMap]:
    for recording in group.recordings:
        yield {"record": recording.name, "expr": f"{recording.expr}\n"}
    for alert in group.alerts:
        yield {
            "alert": alert.full_name,
            "expr": CommentedValue(f"{alert.expr}\n", alert.source) if alert.source else f"{alert.expr}\n",
            "for": format_duration(alert.wait),
            # Label values are templates, so escape any braces that come from the plan.
            "labels": {
                name: value.replace("{{", '{{"{{"}}') for name, value in alert_labels(plan, alert).items()
            },
            "annotations": {
                "summary": alert.summary,
                "description": alert.description,
                "runbook_url": alert.runbook_url(plan.alerts.runbooks),
            },
        }


def alert_labels(plan: Plan, alert: AlertRule) -> dict[str, str]:
    """Return the labels that an alerting rule adds to its alert."""
    return {**plan.alerts.labels, **alert.labels, "severity": alert.severity}


def promtool_input_series(plan: Plan, name: str, host: str = "a", **labels: str) -> str:
    """Return the name and labels of a test series, as if it had been scraped from `host`."""
    all_labels = {"job": job_name(plan), "instance": f"{host}:9540", **labels}
    return f"{name}{{{format_labels(all_labels)}}}"


def format_labels(labels: dict[str, str]) -> str:
    """Format labels as comma-separated PromQL matchers."""
    return ",".join(f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in labels.items())


def regex_matching_any_name(names: Iterable[str]) -> str:
    """Return a regular expression that matches any of the names, escaped for a PromQL string."""
    return "|".join(re.sub(r"([.+*?()\[\]{}|^$\\])", r"\\\\\1", name) for name in names)


def promtool_tests_file_content(plan: Plan, groups: tuple[RuleGroup, ...], rules: str) -> YamlMap:
    """Return the input for `promtool test rules`. `rules` is the name of the rule file in the same directory."""
    return {
        "rule_files": [rules],
        "evaluation_interval": "1m",
        "tests": [
            test
            for group in groups
            for alert in group.alerts
            for test in _promtool_tests_for_alert(plan, alert)
        ],
    }


def _promtool_tests_for_alert(plan: Plan, alert: AlertRule) -> Iterator[YamlMap]:
    for number, case in enumerate(alert.tests, 1):
        identifying = {**alert.labels, **case.labels}
        label_text = "".join(f", {key} {value}" for key, value in identifying.items() if key != "job")
        for fires in (True, False):
            yield {
                "name": f"{alert.full_name}{label_text} {'fires' if fires else 'does not fire'} ({number})",
                "interval": "1m",
                "input_series": [
                    {"series": name, "values": values}
                    for name, given in case.series.items()
                    if (values := given if isinstance(given, str) else given[0 if fires else 1])
                ],
                "promql_expr_test": [
                    {
                        "expr": _firing_alerts_selector(alert),
                        "eval_time": f"{case.minutes}m",
                        "exp_samples": [
                            {"labels": _expected_firing_alert_test_series(plan, alert, case), "value": 1}
                        ]
                        if fires
                        else [],
                    }
                ],
            }


def _firing_alerts_selector(alert: AlertRule) -> str:
    labels = {"alertname": alert.full_name, "alertstate": "firing", **alert.labels}
    return f"ALERTS{{{format_labels(labels)}}}"


def _expected_firing_alert_test_series(plan: Plan, alert: AlertRule, case: AlertTest) -> str:
    labels = {
        "alertname": alert.full_name,
        "alertstate": "firing",
        "job": job_name(plan),
        **case.labels,
        **alert_labels(plan, alert),
    }
    return f"ALERTS{{{format_labels(labels)}}}"
