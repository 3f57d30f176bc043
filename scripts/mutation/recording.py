"""A pytest plugin that records which lines each test reaches, and how long it takes."""

import hashlib
import json
from collections import defaultdict
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path

import coverage
import pytest

PACKAGES = ("src/celeriac/publish", "src/celeriac/flow", "src/celeriac/tasks")
#: Relative to the copy of the repository, in which pytest runs.
RECORDS = Path("../records.json")


@dataclass
class Record:
    """One run of a test without a mutant."""

    digest: str
    duration_s: float = 0.0
    has_passed: bool = False
    lines: dict[str, list[int]] = field(default_factory=dict)


def source_files() -> list[Path]:
    return sorted(path for package in PACKAGES for path in Path(package).rglob("*.py"))


@cache
def digest_of(test_file: Path) -> str:
    """Return a text that changes when the records of a file's tests become outdated."""
    content = b"".join(path.read_bytes() for path in [test_file, *source_files()])
    return hashlib.sha256(content).hexdigest()


def load_records() -> dict[str, Record]:
    if not RECORDS.exists():
        return {}
    return {test: Record(**fields) for test, fields in json.loads(RECORDS.read_text()).items()}


class Recorder:
    """Runs only the tests that have no current record, or that failed last time."""

    def __init__(self) -> None:
        self._records = load_records()
        include = [f"{package}/*" for package in PACKAGES]
        self._coverage = coverage.Coverage(data_file=None, config_file=False, include=include)
        self._coverage.set_option("run:disable_warnings", ["no-data-collected"])

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if not self._is_recorded(item)]

    def _is_recorded(self, item: pytest.Item) -> bool:
        record = self._records.get(item.nodeid)
        return record is not None and record.has_passed and record.digest == digest_of(item.path)

    def pytest_collection_finish(self) -> None:
        self._coverage.start()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        self._records[item.nodeid] = Record(digest_of(item.path))
        self._coverage.switch_context(item.nodeid)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        record = self._records[report.nodeid]
        record.duration_s += report.duration
        if report.when == "call" or not report.passed:
            record.has_passed = report.passed

    def pytest_sessionfinish(self) -> None:
        self._coverage.stop()
        data = self._coverage.get_data()
        for path in source_files():
            lines_by_test = defaultdict(list)
            for line, tests in data.contexts_by_lineno(str(path.resolve())).items():
                for test in filter(None, tests):
                    lines_by_test[test].append(line)
            for test, lines in lines_by_test.items():
                self._records[test].lines[str(path)] = lines
        RECORDS.write_text(json.dumps({test: asdict(record) for test, record in self._records.items()}))


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Recorder())
