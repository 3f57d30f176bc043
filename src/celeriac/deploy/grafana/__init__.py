"""The Grafana renderer: four dashboards and their provisioning files.

`overview` defines the summary dashboard, and `details` defines those for queues, tasks and pools. `panels`
builds the panels, and `dashboards` arranges them.
"""

import json
from typing import Any

from celeriac.deploy.grafana.details import pool_dashboard, queue_dashboard, task_dashboard
from celeriac.deploy.grafana.overview import overview_dashboard
from celeriac.deploy.prometheus import require_metrics_settings
from celeriac.deploy.units import generated_file_header_comment
from celeriac.deploy.yaml import CommentedValue, dump
from celeriac.plan import Plan

#: The dashboard directory in Grafana's container. Each plan gets a subdirectory.
_FOLDER = "/var/lib/grafana/dashboards"
_DASHBOARDS = {
    "overview": overview_dashboard,
    "queue": queue_dashboard,
    "task": task_dashboard,
    "pool": pool_dashboard,
}


def render(plan: Plan) -> dict[str, str]:
    """Return dashboards/NAME.json and the files under provisioning/.

    Raises:
        DeployError: If the plan does not enable metrics (DEPLOY-030).
    """
    require_metrics_settings(plan)
    head = generated_file_header_comment(plan, "grafana")
    files = {
        f"dashboards/{name}.json": json.dumps(build(plan), indent=2) + "\n"
        for name, build in _DASHBOARDS.items()
    }
    files[f"provisioning/dashboards/{plan.name}.yaml"] = dump(_dashboard_provisioning_config(plan), head)
    files["provisioning/datasources/prometheus.yaml"] = dump(_prometheus_datasource_config(plan), head)
    return files


def _dashboard_provisioning_config(plan: Plan) -> dict[str, Any]:
    provider = {
        "name": plan.name,
        "type": "file",
        "folder": CommentedValue(plan.name, "[celeriac].name"),
        "allowUiUpdates": False,
        "options": {"path": CommentedValue(f"{_FOLDER}/{plan.name}", "mount the dashboards/ directory here")},
    }
    return {"apiVersion": 1, "providers": [provider]}


def _prometheus_datasource_config(plan: Plan) -> dict[str, Any]:
    source = {
        "name": "Prometheus",
        "type": "prometheus",
        "access": "proxy",
        "url": CommentedValue(plan.deploy.prometheus or "http://localhost:9090", "[deploy].prometheus"),
        "isDefault": True,
    }
    return {"apiVersion": 1, "datasources": [source]}
