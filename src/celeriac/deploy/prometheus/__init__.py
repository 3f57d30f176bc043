"""The Prometheus renderer: a scrape configuration, rules, promtool tests and Prometheus operator objects.

The modules `queues`, `tasks` and `workers` each define a group of rules. Every alert comes with test cases in which it
fires and in which it does not.
"""

from celeriac.deploy.kubernetes.objects import (
    KubernetesObject,
    component_label,
    kubernetes_app_name,
    object_metadata,
    selector_labels,
)
from celeriac.deploy.prometheus import queues, rules, tasks, workers
from celeriac.deploy.prometheus.rules import RuleGroup, job_name
from celeriac.deploy.units import DeploymentUnit, deployment_units, generated_file_header_comment
from celeriac.deploy.yaml import CommentedValue, YamlMap, dump, dump_all
from celeriac.errors import DeployError
from celeriac.plan import Metrics, Plan
from celeriac.plan.topology import parse_host_and_port

_RULES = "rules.yaml"


_WILDCARD_HOSTS = ("0.0.0.0", "::", "")  # noqa: S104 - only used for comparison
_API = "monitoring.coreos.com/v1"


def render(plan: Plan) -> dict[str, str]:
    """Return scrape.yaml, rules.yaml, rules-test.yaml and operator.yaml.

    Raises:
        DeployError: If the plan does not enable metrics (DEPLOY-030).
    """
    metrics = require_metrics_settings(plan)
    groups = rule_groups(plan)
    rule_document = rules.rules_file_content(plan, groups)
    head = generated_file_header_comment(plan, "prometheus")
    return {
        "scrape.yaml": dump(scrape_config(plan, metrics), head),
        _RULES: dump(rule_document, head),
        "rules-test.yaml": dump(
            rules.promtool_tests_file_content(plan, groups, _RULES),
            f"{head}\npromtool test rules rules-test.yaml",
        ),
        "operator.yaml": dump_all(prometheus_operator_objects(plan, metrics, rule_document), head),
    }


def require_metrics_settings(plan: Plan) -> Metrics:
    """Return the plan's `[metrics]` settings.

    Raises:
        DeployError: If it has none (DEPLOY-030).
    """
    if plan.metrics is None:
        raise DeployError(
            "DEPLOY-030",
            f'the plan "{plan.name}" does not enable metrics, so there is nothing to monitor',
            at=str(plan.source) if plan.source else None,
            fix="add the table [metrics]",
        )
    return plan.metrics


def rule_groups(plan: Plan) -> tuple[RuleGroup, ...]:
    """Return the plan's rule groups."""
    found = [queues.queue_rule_group(plan), tasks.task_rule_group(plan), workers.worker_rule_group(plan)]
    if plan.schedules or plan.beat.replicas:
        found.append(workers.schedule_rule_group(plan))
    return tuple(found)


def scrape_config(plan: Plan, metrics: Metrics) -> YamlMap:
    """Return the scrape configuration, to be included by `scrape_config_files` or copied into prometheus.yml."""
    job: YamlMap = {"job_name": CommentedValue(job_name(plan), "the rules select this job")}
    if scraping_requires_password(plan, metrics):
        job["basic_auth"] = CommentedValue(
            {"username": "prometheus", "password_file": f"/etc/prometheus/{plan.name}-password"},
            "Use a user:password pair from [metrics].auth.",
        )
    found = parse_host_and_port(metrics.address)
    host, port = found or ("127.0.0.1", 9540)
    host = "127.0.0.1" if host in _WILDCARD_HOSTS else host
    job["static_configs"] = CommentedValue(
        [{"targets": [f"{host}:{port}"]}], "[metrics].address; list every host that runs `celeriac metrics`"
    )
    return {"scrape_configs": [job]}


def scraping_requires_password(plan: Plan, metrics: Metrics) -> bool:
    """Return whether scraping may need a password. A variable that is empty now may be set in production."""
    return bool(metrics.auth) or any("[metrics].auth" in variable.at for variable in plan.variables)


def prometheus_operator_objects(plan: Plan, metrics: Metrics, rules: YamlMap) -> list[KubernetesObject]:
    """Return a PrometheusRule with `rules`, a PodMonitor for workers and a ServiceMonitor for the metrics server."""
    units = deployment_units(plan)
    pools = [unit for unit in units if unit.kind == "worker"]
    found: list[KubernetesObject] = [
        {
            "apiVersion": _API,
            "kind": "PrometheusRule",
            "metadata": object_metadata(plan, kubernetes_app_name(plan)),
            "spec": rules,
        }
    ]
    if pools:
        found.append(_pod_monitor_manifest(plan, metrics, pools))
    found += [_service_monitor_manifest(plan, metrics, unit) for unit in units if unit.kind == "metrics"]
    return found


def _pod_monitor_manifest(plan: Plan, metrics: Metrics, pools: list[DeploymentUnit]) -> KubernetesObject:
    components = [component_label(unit.title) for unit in pools]
    return {
        "apiVersion": _API,
        "kind": "PodMonitor",
        "metadata": object_metadata(plan, f"{kubernetes_app_name(plan)}-workers"),
        "spec": {
            "selector": {
                "matchLabels": {"app.kubernetes.io/name": kubernetes_app_name(plan)},
                "matchExpressions": [
                    {"key": "app.kubernetes.io/component", "operator": "In", "values": components}
                ],
            },
            "podMetricsEndpoints": [_monitor_scrape_endpoint_spec(plan, metrics, "metrics")],
        },
    }


def _service_monitor_manifest(plan: Plan, metrics: Metrics, unit: DeploymentUnit) -> KubernetesObject:
    return {
        "apiVersion": _API,
        "kind": "ServiceMonitor",
        "metadata": object_metadata(plan, f"{kubernetes_app_name(plan)}-{unit.name}", unit.title),
        "spec": {
            "selector": {"matchLabels": selector_labels(plan, unit.title)},
            "endpoints": [_monitor_scrape_endpoint_spec(plan, metrics, "http")],
        },
    }


def _monitor_scrape_endpoint_spec(plan: Plan, metrics: Metrics, port: str) -> YamlMap:
    endpoint: YamlMap = {"port": port, "path": "/metrics"}
    if scraping_requires_password(plan, metrics):
        secret = f"{kubernetes_app_name(plan)}-scrape"
        endpoint["basicAuth"] = CommentedValue(
            {
                "username": {"name": secret, "key": "username"},
                "password": {"name": secret, "key": "password"},
            },
            "Use a user:password pair from [metrics].auth.",
        )
    # The operator names the job after the object, but the rules select the plan's job.
    endpoint["relabelings"] = [{"targetLabel": "job", "replacement": job_name(plan)}]
    return endpoint
