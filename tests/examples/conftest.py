"""Every test here runs a whole project. CI runs one smoke test for each, and `make test-full` runs the rest."""

from __future__ import annotations

from pathlib import Path

import pytest

HERE = Path(__file__).parent
SMOKE_TESTS = {
    "test_assistant.py": "test_a_worker_killed_in_the_middle_of_its_work_loses_nothing",
    "test_cluster.py": "test_every_order_is_confirmed_though_a_master_is_killed",
    "test_installing.py": "test_an_empty_environment_runs_every_command_that_the_pages_show",
    "test_portfolio.py": "test_ten_checklist_items_pass_on_redis",
    "test_showcase.py": "test_picture_ordered_in_the_browser_is_rendered_published_and_announced",
    "test_worker_celery_etl.py": "test_the_demo_runs_on_redis_and_postgres",
}


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for file_name, test_name in SMOKE_TESTS.items():
        assert f"def {test_name}(" in (HERE / file_name).read_text(), f"{file_name} has no {test_name}"
    for item in items:
        if HERE in item.path.parents:
            item.add_marker(pytest.mark.examples)
            if item.name.partition("[")[0] != SMOKE_TESTS.get(item.path.name):
                item.add_marker(pytest.mark.full)
