"""Names from earlier releases that now have a standard name must stay importable."""

from importlib import import_module

import pytest

from celeriac.records import AuditLog

ALIASES = [
    ("celeriac.control.broker", "holders", "all_consumers"),
    ("celeriac.control.broker", "viewing", "open_searchable_admin"),
    ("celeriac.control.cancelling", "choose", "task_filter"),
    ("celeriac.control.letters", "Letters", "DeadLetterService"),
    ("celeriac.control.runs", "document", "run_to_json"),
    ("celeriac.integrations.django.logs", "log_as_planned", "configure_logging"),
    ("celeriac.observe", "health_of", "summarize_health"),
    ("celeriac.observe", "workers_in", "read_worker_health"),
    ("celeriac.plan", "is_guarded", "uses_message_security"),
    ("celeriac.records", "Audit", "AuditLog"),
    ("celeriac.records", "Mishap", "RunError"),
    ("celeriac.records", "Records", "DeadLetterStore"),
    ("celeriac.records", "Runs", "RunStore"),
    ("celeriac.records", "Seen", "RunRecord"),
    ("celeriac.records", "Sighting", "RunEvent"),
    ("celeriac.records", "in_order", "sort_events"),
    ("celeriac.records", "joined", "merge_runs"),
    ("celeriac.records", "last_life", "latest_generation"),
    ("celeriac.schedule.scheduler", "is_ours", "is_celeriac_scheduler"),
    ("celeriac.tasks.hooks", "follow", "connect_hooks"),
    ("celeriac.tasks.hooks", "guarded", "call_hook_safely"),
    ("celeriac.tasks.hooks", "run_of", "run_from_request"),
    ("celeriac.tasks.retry", "guard", "wrap_task_run"),
    ("celeriac.tasks.retry", "is_announced", "is_retry_logged"),
    ("celeriac.testing", "Bench", "Harness"),
    ("celeriac.testing", "Retrying", "RetriedTask"),
    ("celeriac.testing", "Sending", "SentTask"),
]


@pytest.mark.parametrize(("module_name", "released_name", "current_name"), ALIASES)
def test_released_name_is_an_alias_of_the_current_name(module_name, released_name, current_name):
    module = import_module(module_name)

    assert getattr(module, released_name) is getattr(module, current_name)
    assert getattr(module, current_name).__name__ == current_name


def test_released_method_is_an_alias_of_the_current_method():
    assert AuditLog.keep is AuditLog.add_entry
