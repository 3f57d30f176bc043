"""Writes a run's raw measurements as JSON, with a description of the machine and the software."""

import json
import os
import platform
import subprocess
from datetime import UTC, datetime
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

import celeriac
from benchmarks.tuned.systems import SAQ_PROGRAMS

#: The published result of each measurement.
RESULTS = Path(__file__).parents[1] / "results"
#: The latest run of each measurement on this machine.
RUNS = Path(__file__).parents[2] / "build" / "results"
_PACKAGES = (
    "celery", "kombu", "redis", "hiredis", "gevent", "taskiq", "taskiq-redis", "taskiq-pipelines",
    "dramatiq", "huey", "django-celery-beat", "celery-redbeat", "procrastinate", "dbos",
)  # fmt: skip


def describe_machine(load_before: float) -> dict[str, Any]:
    """Describe the machine and the software versions."""
    server = subprocess.run(["redis-server", "--version"], stdout=subprocess.PIPE, text=True, check=False)
    saq_path = [str(path) for path in SAQ_PROGRAMS.parent.glob("lib/*/site-packages")]
    installed = {package.name: package.version for package in distributions()}
    return {
        "machine": {
            "cores": len(os.sched_getaffinity(0)),
            "cpu": _cpu_model(),
            "system": f"{platform.system()} {platform.release()}",
            "load_before": round(load_before, 2),
        },
        "versions": {
            "python": platform.python_version(),
            "redis-server": server.stdout.partition("v=")[2].split()[0],
            # An editable install keeps the version with which it was installed.
            "celeriac": celeriac.__version__,
            **{name: installed[name] for name in _PACKAGES if name in installed},
            **{package.name: package.version for package in distributions(name="saq", path=saq_path)},
        },
    }


def write_run(kind: str, content: dict[str, Any]) -> Path:
    """Write `content` to the file for `kind` in build/results/, and return its path."""
    now = datetime.now(UTC)
    RUNS.mkdir(parents=True, exist_ok=True)
    path = RUNS / f"{kind}.json"
    path.write_text(
        json.dumps(round_floats({"measured_at": now.isoformat(timespec="seconds"), **content}), indent=1)
        + "\n"
    )
    return path


def _cpu_model() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def round_floats(value: Any) -> Any:
    """Recursively round floats to three decimal places."""
    if isinstance(value, float):
        return round(value, 3)
    if isinstance(value, dict):
        return {key: round_floats(item) for key, item in value.items()}
    return [round_floats(item) for item in value] if isinstance(value, list) else value
