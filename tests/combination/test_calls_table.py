"""Every policy applies to every way of calling a task, or the table says why it does not.

Each variant is one test, whose cells share a worker. To observe only some cells, set CELERIAC_TEST_CELLS to a regular
expression for their names, such as "^link__" or "__unique$".
"""

import os
import re
import subprocess
import sys
import tomllib
import uuid
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest
from calls import table
from calls.cells import Cell
from calls.columns import COLUMNS, WITHOUT_COLUMN
from calls.deployment import SLOTS, observe, observe_in_test_mode
from calls.ways import WAYS

import celeriac
from released.releases import REPOSITORY, unpack
from servers.sqs_server import REGION
from support.project import SOURCE, Project

pytestmark = pytest.mark.timeout(1200)

SQS_OPTIONS = """\
[celery.broker_transport_options]
region = "{region}"
queue_name_prefix = "{prefix}-"
wait_time_seconds = 1
"""
#: The rows and columns that the testing guide lists as differences from a real worker, or that stop a running task.
NOT_WITHOUT_WORKER = {"spool", "time_limit", "soft_time_limit", "max_length", "supersede"}
NOT_IN_MODE = {"manual": NOT_WITHOUT_WORKER, "inline": {*NOT_WITHOUT_WORKER, "debounce", "unique", "batch"}}
#: In these cells, a call must arrive while another is running.
NEED_OVERLAP = "^apply_outside__(concurrency|key|key_position|limit|limit_key|unique)$"


def find_stores(request: pytest.FixtureRequest, broker: str) -> dict[str, str]:
    """Return the URLs of empty stores, and any further tables that the plan needs for them."""
    if broker == "sqlite":
        return {store: f"sqlite:///.celeriac/{store}.db" for store in ("broker", "results", "coordination")}
    if broker == "postgres":
        return dict.fromkeys(("broker", "results", "coordination"), request.getfixturevalue("postgres_url"))
    redis = request.getfixturevalue("redis_server")
    redis.flush()
    stores = dict.fromkeys(("broker", "results", "coordination"), redis.url)
    if broker == "rabbitmq":
        stores["broker"] = request.getfixturevalue("rabbitmq_server").new_vhost()
    if broker == "sqs":
        stores["broker"] = request.getfixturevalue("sqs_server").url
        stores["tables"] = SQS_OPTIONS.format(region=REGION, prefix=uuid.uuid4().hex[:8])
    return stores


def is_wanted(cell: Cell) -> bool:
    return bool(re.search(os.environ.get("CELERIAC_TEST_CELLS", ""), cell.name))


def select_cells(broker: str, executor: str, release: str | None = None) -> list[Cell]:
    newer = table.NEWER[release] if release else ()
    cells = [
        Cell(way, column, table.expected_outcome(way.name, column.name, release, broker))
        for column in COLUMNS
        if column.executor == executor and broker not in column.not_on
        for way in WAYS
        if way.name not in newer and column.name not in newer
    ]
    cells = list(filter(is_wanted, cells))
    if not cells:
        pytest.skip(f"CELERIAC_TEST_CELLS matches no cell on {executor}")
    return cells


def check(project: Callable[..., Project], cells: list[Cell], stores: dict[str, str], source: Path) -> None:
    compare(cells, observe(project, cells, stores, source))


def compare(cells: list[Cell], observed: dict[str, list[str]]) -> None:
    wrong = []
    for cell in cells:
        outcome, evidence = observed[cell.name]
        if outcome != cell.expected:
            wrong.append(f"{cell.name}: expected {cell.expected}, but saw {outcome} ({evidence})")
    if wrong:
        pytest.fail(
            "\n".join([f"{len(wrong)} of {len(cells)} cells differ from the table:", *wrong]), pytrace=False
        )


@pytest.mark.full(except_for=["sqlite-threads"])
@pytest.mark.parametrize("executor", SLOTS)
@pytest.mark.parametrize("broker", ["sqlite", "redis", "postgres", "rabbitmq", "sqs"])
def test_policies_apply_as_the_table_says(request, project, broker, executor):
    check(project, select_cells(broker, executor), find_stores(request, broker), SOURCE)


@pytest.mark.full
@pytest.mark.parametrize("mode", NOT_IN_MODE)
def test_policies_apply_in_the_test_modes_as_on_a_worker(request, project, mode):
    cells = [
        Cell(way, column, table.expected_outcome(way.name, column.name))
        for column in COLUMNS
        for way in WAYS
        if NOT_IN_MODE[mode].isdisjoint({way.name, column.name})
    ]
    cells = [cell for cell in cells if not re.search(NEED_OVERLAP, cell.name)]
    if mode == "inline":
        # The breaker cools down while the second call is deferred, so it lets that call's replay through.
        cells = [cell for cell in cells if cell.name not in ("replay__breaker", "replay__per_key")]
    cells = list(filter(is_wanted, cells))
    compare(cells, observe_in_test_mode(project, cells, find_stores(request, "sqlite"), SOURCE, mode))


@pytest.mark.full
@pytest.mark.parametrize("executor", SLOTS)
@pytest.mark.parametrize("release", table.RELEASES)
def test_earlier_release_differs_only_in_the_recorded_cells(request, project, tmp_path, release, executor):
    unpack(table.RELEASES[release], tmp_path, "src")
    check(
        project, select_cells("sqlite", executor, release), find_stores(request, "sqlite"), tmp_path / "src"
    )


def test_every_key_of_a_task_or_a_queue_has_a_column():
    known = [key for column in COLUMNS for key in column.keys]
    known += [key for keys in WITHOUT_COLUMN for key in keys]
    assert sorted(known) == sorted([*celeriac.Policy.__struct_fields__, *celeriac.Queue.__struct_fields__])


@pytest.mark.parametrize("column", COLUMNS, ids=lambda column: column.name)
def test_column_sets_the_keys_that_it_stands_for(column):
    policy = tomllib.loads(column.policy)
    queue = policy.get("queues", {}).get("CELL", {})
    assert set(column.keys) <= {*policy, *queue}


def test_each_exemption_and_change_names_cells_that_no_other_names():
    everything = {(way.name, column.name) for way in WAYS for column in COLUMNS}
    for entries in (table.exemptions(), *table.CHANGES.values()):
        named = Counter(pair for cells in entries for pair in cells.pairs())
        assert set(named) <= everything
        assert [pair for pair, count in named.items() if count > 1] == []


def test_each_recorded_change_differs_from_the_current_table():
    for changes in table.CHANGES.values():
        for cells in changes:
            for way, column in cells.pairs():
                assert table.expected_outcome(way, column) != cells.outcome, (way, column)


@pytest.mark.full
def test_the_manual_has_the_current_exemptions():
    command = [sys.executable, "scripts/calls_reference.py", "--check"]
    checked = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stderr
