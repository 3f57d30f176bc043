"""The previous release's tests that do not pass on the current source, and the pytest plugin that expects this.

A difference is acceptable only if it corrects a wrong result, accepts more, rewords a message, concerns a private
name or is a break that the changelog's table lists. Anything else breaks a program, and needs a fix. Empty `EDITS` and
`EXPECTED` after recording a new version.
"""

from collections.abc import Generator
from typing import NamedTuple

import pytest

_REPOSITORY = "It checks the repository's own pages, source text or tools."
_OTHER_SOURCE = "It runs other source code, and the current suite has the same test."

#: The files that are not run, with the reason.
LEFT_OUT = {
    "acceptance/test_docs_pages.py": _REPOSITORY,
    "acceptance/test_rolling_upgrade.py": _OTHER_SOURCE,
    "acceptance/test_upgrade_from_first_release.py": _OTHER_SOURCE,
    "examples/test_installing.py": _REPOSITORY,
    "integration/worker/test_celery_suite.py": _OTHER_SOURCE,
    "integration/worker/test_work_budget.py": "It counts private calls, and the current suite has its own budget.",
    "unit/cli/test_reference_current.py": _REPOSITORY,
    "unit/internals/test_monkey_patches.py": _REPOSITORY,
    "unit/internals/test_private_names.py": _REPOSITORY,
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

_CONSOLE_TOKEN = {
    "from servers.redis": "from applications.console import BEARER, TOKEN\nfrom servers.redis",
    "port = free_port()": 'port, shop.environ["CELERIAC_CONSOLE_TOKEN"] = free_port(), TOKEN',
}

#: The text that is replaced in each file, so that its tests still run. A replacement follows a private name that has
#: moved, a reworded message or an upgrade step in the changelog.
EDITS: dict[str, dict[str, str]] = {
    "integration/console/test_console_actions.py": {
        **_CONSOLE_TOKEN,
        '{port}", timeout=60': '{port}", headers=BEARER, timeout=60',
    },
    "integration/console/test_console_workflows.py": {
        **_CONSOLE_TOKEN,
        '{"accept": "application/json"}': '{"accept": "application/json", **BEARER}',
    },
    "integration/flow/test_breaker_workers.py": {
        'up.log.count("breaker service is open")': (
            'sum(map(up.log.count, ["breaker service is open", "breaker service stays open"]))'
        )
    },
    "integration/flow/test_unique_workers.py": {
        '"account"\nunique = {{}}': '"account"\nunique = {{ key = "account" }}',
        '"account"\nunique = {{ on': '"account"\nunique = {{ key = "account", on',
        "debounce = {{": 'debounce = {{ key = "account",',
    },
    # The hidden field of the confirmation form has the letters' ids instead of their number.
    "integration/integrations/test_django_admin.py": {
        '"confirmed": "2"': '"confirmed": " ".join(ids())',
        '"confirmed": "110"': '"confirmed": " ".join(ids()[:110])',
    },
    "integration/observe/test_libraries.py": {
        "debounce = {{ quiet": 'debounce = {{ key = "value.account", quiet',
        'unique = {{ on_conflict = "replace"': 'unique = {{ key = "value.account", on_conflict = "replace"',
    },
    "integration/publish/test_outbox_django.py": {
        '("", "broker", "broker")': '("", "outbox", "outbox at once")'
    },
    # A worker now refuses a task that it would run, and that another app sends elsewhere.
    "integration/tasks/test_project_context.py": {
        '(tasks=OTHER_APP + "@other.task\\n': '(tasks=OTHER_APP + "@other.task(shared=False)\\n'
    },
    "integration/testing/test_django_runner.py": {
        'register.delay("bob").get()': 'register.apply_async(["bob"], on_commit=False).get()',
        "export.delay().get(), 1": "export.apply_async(on_commit=False).get(), 1",
        'invite.delay("bob")': 'invite.apply_async(["bob"], on_commit=False)',
    },
    "integration/transports/sqs/test_sqs_worker.py": {
        "import cancelling\\n": "import cancelling\\nfrom celeriac.runtime import System\\n",
        "(app.celeriac.plan, lambda: app)": "(System.loaded(app.celeriac.plan, app))",
    },
    # A suite that has turned isolation off is never refused.
    "unit/app/test_unused_broker.py": {
        "def open_app(tmp_path):\n": (
            'def open_app(tmp_path, monkeypatch):\n    monkeypatch.delenv("CELERIAC_ISOLATE")\n'
        ),
        "the_servers_url_is_refused(tmp_path):": "the_servers_url_is_refused(tmp_path, open_app):",
        r"load the plan's \.env": "APP-862",
    },
    "unit/system/test_process_local.py": {"_process.gate.": "_process.barrier."},
}


class Difference(NamedTuple):
    """A part of the error that a test must fail with, and why that is acceptable."""

    error: str
    reason: str


#: The differences, by the test's name. A name without a variant stands for all of its variants.
EXPECTED: dict[str, Difference] = {
    "test_plan_shows_where_each_setting_comes_from": Difference(
        "retry.cap", "The same settings are listed in another order."
    ),
    "test_sender_is_accepted_if_no_environment_has_a_server": Difference(
        "APP-862", "The changelog lists the refusal of a default file that no worker has used."
    ),
}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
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
