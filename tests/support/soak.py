"""Sets the size of soak tests, and saves their results as JSON."""

import json
import os
import platform
import re
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path

import pytest

RESULTS = Path(__file__).resolve().parents[2] / "build" / "results" / "soak"
MEASURED_WITH = ("celeriac", "celery", "kombu")
#: Multiplies the duration, or the number of tasks or kills, of the longest soaks.
SCALE = float(os.environ.get("CELERIAC_SOAK_SCALE", "1"))


def scaled(amount: int) -> int:
    return max(1, round(amount * SCALE))


def name_results_file(nodeid: str) -> str:
    """Name a results file after its test's module, function and variant."""
    test = nodeid.rpartition("/test_")[2].removeprefix("test_").replace(".py::test_", " ")
    return "-".join(re.findall("[a-zA-Z0-9]+", test)) + ".json"


class SoakFigures:
    """A pytest plugin that saves the outcome, duration, properties and output of each soak test in its own file.

    A test reports its figures by printing them, or with pytest's `record_property`.
    """

    def __init__(self, folder: Path = RESULTS) -> None:
        self._folder = folder

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when != "call" or "soak" not in report.keywords:
            return
        versions = {name: version(name) for name in MEASURED_WITH}
        content = {
            "measured_at": datetime.now(UTC).isoformat(timespec="seconds"),
            "versions": {"python": platform.python_version(), **versions},
            "scale": SCALE,
            "test": report.nodeid,
            "outcome": report.outcome,
            "seconds": round(report.duration, 1),
            "figures": dict(report.user_properties),
            "said": report.capstdout.strip().splitlines(),
        }
        self._folder.mkdir(parents=True, exist_ok=True)
        path = self._folder / name_results_file(report.nodeid)
        path.write_text(json.dumps(content, indent=1) + "\n")
