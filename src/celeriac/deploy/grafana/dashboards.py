"""The layout, variables and links that all Grafana dashboards share."""

import msgspec

from celeriac.deploy.grafana.panels import DATASOURCE, Json, Panel
from celeriac.deploy.prometheus.rules import PromqlSelectorBuilder, job_name
from celeriac.observe.metrics import names
from celeriac.plan import Plan
from celeriac.plan.topology import to_dns_label

_WIDTH = 24
#: Selects the series of the job that the user has chosen in the dashboard.
SELECT = PromqlSelectorBuilder('="$job"')


class PanelRow(msgspec.Struct, frozen=True):
    """A row of equally wide panels. `height` is in grid units of 30 pixels."""

    height: int
    panels: tuple[Panel, ...]


def build_dashboard(
    plan: Plan, name: str, description: str, rows: tuple[PanelRow, ...], *choices: Json
) -> Json:
    """Return a dashboard in Grafana's JSON model.

    Args:
        plan: The plan.
        name: A lowercase name such as "queue", used in the title and the uid.
        description: The dashboard's description.
        rows: The panels.
        choices: Dashboard variables, in addition to the data source and the job.
    """
    return {
        "uid": dashboard_uid(plan, name),
        "title": f"{plan.name} / {name}",
        "description": description,
        "tags": ["celeriac", plan.name],
        "timezone": "browser",
        "editable": True,
        "graphTooltip": 1,
        "refresh": "30s",
        "schemaVersion": 39,
        "version": 1,
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": [_datasource_variable(), _prometheus_job_template_variable(plan), *choices]},
        "annotations": {"list": [_alert_annotations()]},
        "links": [
            {
                "type": "dashboards",
                "title": "celeriac",
                "tags": ["celeriac", plan.name],
                "asDropdown": False,
                "keepTime": True,
                "includeVars": True,
            }
        ],
        "panels": _lay_out_panels_on_grid(rows),
    }


def dashboard_uid(plan: Plan, name: str) -> str:
    """Return a dashboard's uid, which Grafana limits to 40 characters."""
    short = plan.name.lower().replace(".", "-")
    return f"{short if len(short) <= 28 else to_dns_label(plan.name, 28)}-{name}"


def query_template_variable(name: str, query: str) -> Json:
    """Return a multi-select variable whose options come from a query such as `label_values(metric, label)`."""
    return {
        "name": name,
        "label": name,
        "type": "query",
        "datasource": DATASOURCE,
        "definition": query,
        "query": {"query": query, "refId": name},
        "refresh": 2,
        "sort": 1,
        **_multi_select_variable_options(),
    }


def fixed_options_template_variable(name: str, values: tuple[str, ...]) -> Json:
    """Return a multi-select variable with fixed options."""
    options = [{"text": value, "value": value, "selected": False} for value in values]
    return {
        "name": name,
        "label": name,
        "type": "custom",
        "query": ",".join(values),
        "options": options,
        **_multi_select_variable_options(),
    }


def _multi_select_variable_options() -> Json:
    return {
        "multi": True,
        "includeAll": True,
        "allValue": ".*",
        "current": {"text": ["All"], "value": ["$__all"], "selected": True},
    }


def _datasource_variable() -> Json:
    return {
        "name": "datasource",
        "label": "Prometheus",
        "type": "datasource",
        "query": "prometheus",
        "current": {},
        "refresh": 1,
    }


def _prometheus_job_template_variable(plan: Plan) -> Json:
    query = f"label_values({names.BUILD.name}, job)"
    return {
        "name": "job",
        "label": "plan",
        "type": "query",
        "datasource": DATASOURCE,
        "definition": query,
        "query": {"query": query, "refId": "job"},
        "refresh": 2,
        "current": {"text": job_name(plan), "value": job_name(plan), "selected": True},
    }


def _alert_annotations() -> Json:
    return {
        "name": "alerts",
        "datasource": DATASOURCE,
        "enable": True,
        "iconColor": "red",
        "expr": 'ALERTS{job="$job",alertstate="firing"}',
        "titleFormat": "{{alertname}}",
        "textFormat": "{{queue}}{{task}}{{pool}}{{worker}}{{schedule}}",
    }


def _lay_out_panels_on_grid(rows: tuple[PanelRow, ...]) -> list[Json]:
    placed: list[Json] = []
    y = 0
    for row in rows:
        width = _WIDTH // len(row.panels)
        for index, panel in enumerate(row.panels):
            placed.append(panel.to_json_at_position(len(placed) + 1, index * width, y, width, row.height))
        y += row.height
    return placed
