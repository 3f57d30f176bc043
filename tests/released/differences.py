"""The previous release's tests that do not pass on the current source, and the pytest plugin that expects this.

A difference is acceptable only if it corrects a wrong result, accepts more, rewords a message, concerns a private
name or is a break that the changelog's table lists. Anything else breaks a program, and needs a fix. Empty `EDITS` and
`EXPECTED` after recording a new version.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import NamedTuple

import pytest

_REPOSITORY = "It checks the repository's own pages, source text or tools."
_OTHER_SOURCE = "It runs other source code, and the current suite has the same test."
_UNUSED_BROKER = "A send to a local broker that no worker has used is refused."
_EXIT_CODE = "`status` and `queues` exit with 1 if a store is unavailable."
_HELD_BACK = "A replay that could do harm is held back."
_AUTOCOMMIT = "`outbox()` accepts a call in autocommit mode."

#: The files that are not run, with the reason.
LEFT_OUT = {
    "acceptance/test_docs_pages.py": _REPOSITORY,
    "acceptance/test_rolling_upgrade.py": _OTHER_SOURCE,
    "acceptance/test_upgrade_from_first_release.py": _OTHER_SOURCE,
    "examples/test_installing.py": _REPOSITORY,
    "integration/worker/test_celery_suite.py": _OTHER_SOURCE,
    "integration/worker/test_work_budget.py": "It counts private calls, and the current suite has its own budget.",
    "unit/cli/test_reference_current.py": _REPOSITORY,
    "unit/compat/test_monkey_patches.py": _REPOSITORY,
    "unit/compat/test_private_names.py": _REPOSITORY,
    "unit/test_architecture_page.py": _REPOSITORY,
    "unit/test_benchmark_load.py": _REPOSITORY,
    "unit/test_benchmark_pages.py": _REPOSITORY,
    "unit/test_error_branches.py": _REPOSITORY,
    "unit/test_example_installation.py": _REPOSITORY,
    "unit/test_import_order.py": _REPOSITORY,
    "unit/test_installed_versions.py": _REPOSITORY,
    "unit/test_names.py": _REPOSITORY,
    "unit/test_overrides.py": _REPOSITORY,
    "unit/test_package_readme.py": _REPOSITORY,
    "unit/test_public_api.py": _REPOSITORY,
    "unit/test_systems_table.py": _REPOSITORY,
    "unit/test_watchdog.py": _REPOSITORY,
}

_POOLS = {"celeriac.pools.": "celeriac.executors."}
_STORES = {"celeriac.stores": "celeriac.connections"}
_BREAKER_LOG = {"waits at the broker": "waits for its turn"}
_RUN_STORE = {"import Runs": "import RunStore as Runs"}

#: The text that is replaced in each file, so that its tests still run. A replacement follows a private name that has
#: moved, a reworded message or an upgrade step in the changelog.
EDITS: dict[str, dict[str, str]] = {
    "contract/conftest.py": _STORES,
    "contract/executors/conftest.py": {"celeriac.compat": "celeriac.fast_paths"},
    "integration/backends/test_nested_chord_failure.py": {'"--all", "--yes"': '"--all", "--yes", "--anyway"'},
    "integration/console/test_console_search.py": {'{ quiet = "1h" }': '{ quiet = "1h", key = "" }'},
    "integration/differential/scenarios.py": {
        '"revoke", "revoked before sending"': '"revoke", "revoked before sending", destination=[worker_name(worker)]'
    },
    "integration/executors/test_asyncio_pool.py": {
        **_POOLS,
        # With a handler, each task has a thread.
        "@signals.task_prerun.connect(weak=False)": "",
        "assert self.request.id in SEEN": "",
    },
    "integration/executors/test_default_executor.py": _POOLS,
    "integration/executors/test_slot_connections.py": _STORES,
    "integration/executors/test_startup_warnings.py": {"celeriac.compat": "celeriac.fast_paths"},
    "integration/executors/test_threads_termination.py": {
        "import time\n": 'import logging, time\nlogging.getLogger("celery.worker.strategy").setLevel("INFO")\n'
    },
    "integration/flow/test_breaker_workers.py": _BREAKER_LOG,
    "integration/integrations/test_django_admin.py": {
        "celeriac.control.letters": "celeriac.control.deadletters.service",
        "Letter, Records": "Letter, DeadLetterStore as Records",
        **_RUN_STORE,
    },
    "integration/integrations/test_django_browser.py": _RUN_STORE,
    "integration/integrations/test_django_logs.py": {"log_as_planned": "configure_logging"},
    "integration/observe/test_logs_worker.py": {
        "import logging\n": 'import logging\nlogging.getLogger("celery.worker.strategy").setLevel("INFO")\n'
    },
    "integration/publish/test_asgi_sending.py": {"sender.run(": "sender.run_in_thread("},
    "integration/publish/test_sender_imports.py": {
        '"celeriac.app.checks"': '"celeriac.app.checks.verification"',
        '"celeriac.app.deployment"': '"celeriac.app.deployment.store_contents"',
    },
    "integration/transports/rabbitmq/test_rabbitmq_survives.py": _POOLS,
    "integration/transports/sqs/test_sqs_worker.py": {
        "import Checks": "import HealthChecks",
        "Checks(app).celery()": "HealthChecks(app).check_workers()",
    },
    "integration/transports/test_network_whole_plan.py": {
        **_BREAKER_LOG,
        # The warning PLAN-073 is gone, because such a plan now names its coordination store.
        'assert is_said == (shop.broker == "rabbitmq")': "assert not is_said",
    },
    "integration/worker/test_result_writes.py": {
        "[queues.default]": '[records]\narguments = "full"\n[queues.default]'
    },
    "unit/backends/test_result_encoding.py": {"backend.written(": "backend.serialize_result_record("},
    "unit/compat/test_prefork.py": {"celeriac.compat": "celeriac.internals"},
    "unit/stores/test_stores_process_local.py": _STORES,
    # A call whose id was chosen carries the time of its send in a private header.
    "unit/tasks/test_tasks_signature.py": {
        "messages.append(": 'message["headers"].pop("x-celeriac-issued", None); messages.append('
    },
    "unit/testing/test_expectations.py": {"testing.Bench": "testing.Harness"},
}


class Difference(NamedTuple):
    """A part of the error that a test must fail with, and why that is acceptable."""

    error: str
    reason: str


#: The differences, by the test's name. A name without a variant stands for all of its variants.
EXPECTED: dict[str, Difference] = {
    "test_sender_warns_once": Difference("CELERIAC_ENV", _UNUSED_BROKER),
    "test_command_that_has_waited_for_replies_is_not_a_worker": Difference("CELERIAC_ENV", _UNUSED_BROKER),
    "test_status_works_when_the_records_are_unusable": Difference("1 == 0", _EXIT_CODE),
    "test_unreachable_state_database_fails_the_helm_test_and_shows_in_the_metrics": Difference(
        "[1, 1] == [0, 1]", _EXIT_CODE
    ),
    "test_task_fails_with_its_dependency_and_runs_when_replayed": Difference("", _HELD_BACK),
    "test_a_replay_with_warnings_is_confirmed_first": Difference("counted", _HELD_BACK),
    "test_each_conflict_policy_keeps_one_task_and_loses_no_newer_call": Difference(
        "1 == 9", "A call that has its own id is merged."
    ),
    "test_code_samples_of_the_workflow_page_run": Difference("test_a_replay_completes_the_chord", _HELD_BACK),
    "test_runs_are_listed_found_and_shown": Difference("0 != 1", "A masked number cannot be searched for."),
    "test_tasks_are_sent_with_a_transaction_of_django": Difference("outside", _AUTOCOMMIT),
    "test_manage_py_test_uses_temporary_stores": Difference("test_missing_transaction", _AUTOCOMMIT),
    "test_purge_removes_a_hidden_task_that_purge_at_start_leaves": Difference(
        "", "A purge on SQS leaves delayed and in-flight tasks."
    ),
}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    difference = EXPECTED.get(item.name) or EXPECTED.get(item.name.partition("[")[0])
    if difference is None:
        return (yield)
    try:
        yield
    except Exception as error:
        if difference.error in str(error):
            pytest.xfail(difference.reason)
        raise
    pytest.fail("This test passes again. Remove it from tests/released/differences.py.")
