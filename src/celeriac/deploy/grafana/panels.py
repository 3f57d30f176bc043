"""Builders for Grafana's stat, time series, heatmap and table panels."""

from typing import Any

import msgspec

Json = dict[str, Any]

#: Refers to the dashboard's data source variable.
DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}
GREEN, ORANGE, RED = "green", "orange", "red"

#: Threshold steps: each colour, and the value from which it applies.
type ThresholdSteps = tuple[tuple[str, float], ...]
NEUTRAL: ThresholdSteps = ()
BAD_ABOVE_ZERO: ThresholdSteps = ((ORANGE, 1),)


class PromQlQuery(msgspec.Struct, frozen=True):
    """A PromQL query. `legend` names each series, and can include labels such as {{queue}}."""

    expr: str
    legend: str = ""


class Panel(msgspec.Struct, frozen=True, kw_only=True):
    """A panel without a position. `json` holds the options that are specific to its type."""

    title: str
    description: str
    kind: str
    queries: tuple[PromQlQuery, ...]
    json: Json
    instant: bool = False

    def to_json_at_position(self, number: int, x: int, y: int, width: int, height: int) -> Json:
        """Return the panel's JSON model at a position on the 24-column grid."""
        return {
            "id": number,
            "title": self.title,
            "description": self.description,
            "type": self.kind,
            "datasource": DATASOURCE,
            "gridPos": {"x": x, "y": y, "w": width, "h": height},
            "targets": [
                self._query_to_grafana_target(index, query) for index, query in enumerate(self.queries)
            ],
            **self.json,
        }

    def _query_to_grafana_target(self, index: int, query: PromQlQuery) -> Json:
        target: Json = {
            "refId": chr(ord("A") + index),
            "datasource": DATASOURCE,
            "expr": query.expr,
            "legendFormat": query.legend or "__auto",
            "instant": self.instant,
            "range": not self.instant,
        }
        if self.kind in ("table", "heatmap"):
            target["format"] = self.kind
        return target


def stat_panel(
    title: str, description: str, expr: str, *, unit: str = "short", steps: ThresholdSteps = NEUTRAL
) -> Panel:
    """Return a panel that shows one number, with a sparkline behind it."""
    return Panel(
        title=title,
        description=description,
        kind="stat",
        queries=(PromQlQuery(expr),),
        json={
            "fieldConfig": {"defaults": {"unit": unit, **_color_threshold_config(steps)}, "overrides": []},
            "options": {
                "reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False},
                "colorMode": "value",
                "graphMode": "area",
                "textMode": "value",
            },
        },
    )


def up_down_status_panel(title: str, description: str, expr: str, *, bad: str, good: str) -> Panel:
    """Return a panel that shows a value of 0 as the text `bad` and a value of 1 as the text `good`."""
    panel = stat_panel(title, description, expr, steps=((RED, 0), (GREEN, 1)))
    value_mappings = {"0": {"text": bad, "color": RED}, "1": {"text": good, "color": GREEN}}
    panel.json["fieldConfig"]["defaults"]["mappings"] = [{"type": "value", "options": value_mappings}]
    panel.json["options"]["graphMode"] = "none"
    return panel


def time_series_panel(
    title: str,
    description: str,
    *queries: PromQlQuery,
    unit: str = "short",
    stacked: bool = False,
    maximum: float | None = None,
) -> Panel:
    """Return a line chart that starts at zero, with the last and the maximum values in its legend."""
    custom = {
        "drawStyle": "line",
        "lineWidth": 1,
        "fillOpacity": 25 if stacked else 8,
        "showPoints": "never",
        "spanNulls": False,
        "stacking": {"mode": "normal" if stacked else "none", "group": "A"},
    }
    defaults: Json = {"unit": unit, "min": 0, "custom": custom, "color": {"mode": "palette-classic"}}
    if maximum is not None:
        defaults["max"] = maximum
    return Panel(
        title=title,
        description=description,
        kind="timeseries",
        queries=queries,
        json={
            "fieldConfig": {"defaults": defaults, "overrides": []},
            "options": {
                "legend": {"displayMode": "table", "placement": "bottom", "calcs": ["lastNotNull", "max"]},
                "tooltip": {"mode": "multi", "sort": "desc"},
            },
        },
    )


def heatmap_panel(title: str, description: str, expr: str) -> Panel:
    """Return a heatmap of durations. `expr` must give a histogram's counts by `le`, in seconds."""
    return Panel(
        title=title,
        description=description,
        kind="heatmap",
        queries=(PromQlQuery(expr, "{{le}}"),),
        json={
            "fieldConfig": {
                "defaults": {"custom": {"scaleDistribution": {"type": "linear"}}},
                "overrides": [],
            },
            "options": {
                "calculate": False,
                "yAxis": {"unit": "s"},
                "color": {"mode": "scheme", "scheme": "Oranges", "steps": 32},
                "cellGap": 1,
                "tooltip": {"mode": "single", "yHistogram": False},
            },
        },
    )


def table_panel(title: str, description: str, *columns: tuple[str, PromQlQuery, str], key: str) -> Panel:
    """Return a table with a row for each value of the label `key`. Each column is a heading, a query and a unit."""
    names = {f"Value #{chr(ord('A') + index)}": heading for index, (heading, _, _) in enumerate(columns)}
    overrides = [
        {"matcher": {"id": "byName", "options": heading}, "properties": [{"id": "unit", "value": unit}]}
        for heading, _, unit in columns
    ]
    return Panel(
        title=title,
        description=description,
        kind="table",
        queries=tuple(query for _, query, _ in columns),
        instant=True,
        json={
            "fieldConfig": {
                "defaults": {"custom": {"align": "auto", "filterable": True}},
                "overrides": overrides,
            },
            "options": {"showHeader": True, "cellHeight": "sm"},
            "transformations": [
                {"id": "joinByField", "options": {"byField": key, "mode": "outer"}},
                {"id": "filterFieldsByName", "options": {"include": {"names": [key, *names]}}},
                {"id": "organize", "options": {"renameByName": names}},
            ],
        },
    )


def _color_threshold_config(steps: ThresholdSteps) -> Json:
    if not steps:
        return {"color": {"mode": "fixed", "fixedColor": "text"}}
    listed: list[Json] = [{"color": GREEN, "value": None}]
    listed += [{"color": colour, "value": value} for colour, value in steps]
    return {"color": {"mode": "thresholds"}, "thresholds": {"mode": "absolute", "steps": listed}}
