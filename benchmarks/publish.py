"""Writes a run's tables into the documentation, and deletes the results that the run supersedes.

Usage: python -m benchmarks.publish [RESULTS_FILE...]

The default is the newest run of each kind.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from benchmarks import tables
from benchmarks.defaults import systems as defaults
from benchmarks.processes import ROOT
from benchmarks.report import RESULTS

#: The highest load average per core at which the machine counts as idle.
IDLE_LOAD_PER_CORE = 0.25
PERFORMANCE_PAGE = Path("docs/performance.md")
BEATS_PAGE = Path("benchmarks/README.md")
# The software that is named below each kind of table.
_SOFTWARE = {
    "ordinary": ("python", "redis-server", "celery", "redis", "hiredis", "dramatiq"),
    "defaults": (
        "python",
        "redis-server",
        "postgresql",
        "rabbitmq",
        "celery",
        "redis",
        "hiredis",
        "dramatiq",
        "taskiq",
        "huey",
    ),
    "tuned": ("python", "redis-server", "celery", "redis", "hiredis", "dramatiq", "taskiq", "huey", "saq"),
    "beats": ("celery", "celery-redbeat", "django-celery-beat"),
    "failovers": ("celery", "celery-redbeat", "django-celery-beat"),
}
_BEAT_TABLES = {"beats": tables.beats_table, "failovers": tables.failovers_table}


def publish_results(path: Path, root: Path = ROOT) -> None:
    """Update the pages under `root` from a results file, and delete the older files of its kind."""
    for (page, marker), text in render_sections(path).items():
        replace_section(root / page, marker, text)
    for other in path.parent.glob(f"*-{_kind(path)}.json"):
        if other.name < path.name:
            other.unlink()


def render_sections(path: Path) -> dict[tuple[Path, str], str]:
    """Return the text that a results file contributes to the documentation, by page and marker."""
    run: dict[str, Any] = json.loads(path.read_text())
    kind = _kind(path)
    table = _BEAT_TABLES[kind](run["beats"]) if kind in _BEAT_TABLES else tables.BY_KIND[kind](run["rounds"])
    page = BEATS_PAGE if kind in _BEAT_TABLES else PERFORMANCE_PAGE
    sections = {(page, kind): f"{table}\n\n{_describe_run(path, run)}"}
    if kind == "defaults":
        sections[Path("README.md"), "figures"] = _render_readme_figures(run)
    elif kind == "ordinary":
        sections[Path("README.md"), kind] = f"{table}\n\n{_load_warning(run).strip()}".strip()
    return sections


def _render_readme_figures(run: dict[str, Any]) -> str:
    omitted = {system.name for system in defaults.SYSTEMS if not system.is_in_readme}
    rounds = {name: measurements for name, measurements in run["rounds"].items() if name not in omitted}
    notes = ["† Not at-least-once with these settings: killing a worker can lose tasks."]
    if defaults.QUICK_START.name in rounds:
        notes.append("The quick start's plan uses SQLite and keeps task history.")
    if defaults.STOCK_ON_RABBITMQ.name in rounds:
        notes.append(
            "The RabbitMQ rows are multiples of stock Celery on RabbitMQ, and store results in Redis."
        )
    notes += [
        "The last column is low for taskiq and huey because they poll for results.",
        "[Performance](docs/performance.md) has the method, tuned results and tuning advice.",
    ]
    return (
        "Every system here uses its default settings and stores results. The figures are end-to-end\n"
        f"throughput on {run['machine']['cores']} cores, as multiples of stock Celery on Redis in the same run."
        f"{_load_warning(run)}\n\n{tables.defaults_table(rounds)}\n\n" + "\n".join(notes)
    )


def replace_section(page: Path, marker: str, text: str) -> None:
    """Replace the text between `<!-- marker -->` and `<!-- end of marker -->` in a page."""
    start, end = f"<!-- {marker} -->", f"<!-- end of {marker} -->"
    before, found_start, rest = page.read_text().partition(start)
    _, found_end, after = rest.partition(end)
    if not (found_start and found_end):
        raise SystemExit(f"{page} has no section for the results. Add the lines {start} and {end}.")
    page.write_text(f"{before}{start}\n{text}\n{end}{after}")


def newest_runs() -> list[Path]:
    """Return the newest results file of each kind that has one."""
    return [max(paths) for kind in _SOFTWARE if (paths := list(RESULTS.glob(f"*-{kind}.json")))]


def _kind(path: Path) -> str:
    kind = path.stem.rpartition("-")[2]
    if kind not in _SOFTWARE:
        raise SystemExit(
            f"{path} cannot be published. Its name must end with one of: {', '.join(_SOFTWARE)}."
        )
    return kind


def _describe_run(path: Path, run: dict[str, Any]) -> str:
    machine, versions = run["machine"], run["versions"]
    rounds = max(map(len, run["rounds"].values())) if "rounds" in run else 1
    software = ", ".join(f"{name} {versions[name]}" for name in _SOFTWARE[_kind(path)] if name in versions)
    return (
        f"[{f'Medians of {rounds} rounds' if rounds > 1 else 'One round'}](../benchmarks/results/{path.name}) on "
        f"{run['measured_at'][:10]}, on {machine['cores']} cores ({machine['cpu']}), with {software}."
        f"{_load_warning(run)}"
    )


def _load_warning(run: dict[str, Any]) -> str:
    machine = run["machine"]
    if machine["load_before"] <= IDLE_LOAD_PER_CORE * machine["cores"]:
        return ""
    return f" **The load average was {machine['load_before']:g} before the run, so these figures may be unreliable.**"


if __name__ == "__main__":
    for results_file in map(Path, sys.argv[1:]) if len(sys.argv) > 1 else newest_runs():
        publish_results(results_file)
