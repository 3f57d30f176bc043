"""Names from earlier releases that now have a standard name must stay importable."""

import os
import subprocess
import sys
from importlib import import_module

import pytest

from celeriac.compat.renamed import MODULES, NAMES, add_old_members

ALIASES = [
    ("celeriac.control.broker", "holders", "all_consumers"),
    ("celeriac.control.broker", "viewing", "open_searchable_admin"),
    ("celeriac.control.broker", "Overview", "QueueOverview"),
    ("celeriac.control.broker", "read_overview", "read_queue_overview"),
    ("celeriac.control.broker", "read_partial_overview", "read_overview_of_available_queues"),
    ("celeriac.control.broker", "queues_without_letters", "queue_reports_without_dead_letter_counts"),
    ("celeriac.control.broker", "called", "name_consumer_after_its_worker"),
    ("celeriac.control.broker", "consumers", "list_live_consumers"),
    ("celeriac.control.broker", "count_readers", "count_consumers_by_queue"),
    ("celeriac.control.broker", "is_alive", "is_consumer_alive"),
    ("celeriac.control.broker", "is_internal", "is_control_or_event_queue"),
    ("celeriac.control.broker", "paused_queues", "read_paused_queues"),
    ("celeriac.control.broker", "queue_states", "queue_states_with_consumer_counts"),
    ("celeriac.control.cancelling", "choose", "task_filter"),
    ("celeriac.control.letters", "Letters", "DeadLetterService"),
    ("celeriac.control.letters", "Failure", "LetterOperationFailure"),
    ("celeriac.control.letters", "Outcome", "LetterOperationResult"),
    ("celeriac.control.runs", "document", "run_to_json"),
    ("celeriac.control.runs", "state_since", "current_state_start_time"),
    ("celeriac.control.runs", "workers_of", "workers_that_ran_task"),
    ("celeriac.integrations.asgi", "Checks", "HealthChecks"),
    ("celeriac.integrations.asgi", "Sent", "SentTaskHandle"),
    ("celeriac.integrations.asgi", "health", "health_check_app"),
    ("celeriac.integrations.asgi", "sender_of", "sender_from_scope"),
    ("celeriac.integrations.django.logs", "log_as_planned", "configure_logging"),
    ("celeriac.integrations.django.project", "check_plan", "run_plan_system_check"),
    ("celeriac.integrations.django.project", "to_check_message", "error_to_django_check_message"),
    ("celeriac.integrations.fastapi", "Sent", "SentTaskHandle"),
    ("celeriac.observe", "health_of", "summarize_health"),
    ("celeriac.observe", "workers_in", "read_worker_health"),
    ("celeriac.observe.metrics.names", "Family", "MetricFamily"),
    ("celeriac.plan", "is_guarded", "uses_message_security"),
    ("celeriac.plan", "check_calls", "check_schedule_arguments"),
    ("celeriac.plan", "matching_tasks_key", "matching_task_pattern"),
    ("celeriac.plan", "check_targets", "check_container_readiness"),
    ("celeriac.plan", "console_process", "build_console_process_spec"),
    ("celeriac.plan", "effective", "pool_with_profile_defaults"),
    ("celeriac.plan", "topology", "list_plan_processes"),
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
    ("celeriac.schedule.scheduler", "ScheduleQueue", "DueTimeScheduleQueue"),
    (
        "celeriac.schedule.scheduler",
        "remove_unsupported_schedules",
        "remove_schedules_unsupported_by_scheduler",
    ),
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


METHOD_ALIASES = [
    ("celeriac.backends.base", "ResultBackend", "standing", "check_write_allowed"),
    ("celeriac.backends.base", "ResultBackend", "be_patient", "apply_retry_defaults"),
    ("celeriac.backends.base", "ResultBackend", "kept", "encode_outcome"),
    ("celeriac.backends.base", "ResultBackend", "octets", "serialize_result"),
    ("celeriac.backends.base", "ResultBackend", "instead_of", "substitute_for_unstorable"),
    ("celeriac.backends.base", "ResultBackend", "attempt", "call_with_retries"),
    ("celeriac.backends.chords", "ChordBackend", "take_in", "record_part_and_finish_chord"),
    ("celeriac.backends.chords", "ChordBackend", "joined", "join_part_values"),
    ("celeriac.backends.chords", "ChordBackend", "part_payload", "encode_part_outcome"),
    ("celeriac.backends.postgres", "PostgresBackend", "watching", "subscribe_to_results"),
    ("celeriac.backends.redis.backend", "RedisBackend", "standing", "check_write_allowed"),
    ("celeriac.backends.redis.backend", "RedisBackend", "part_payload", "encode_part_outcome"),
    ("celeriac.backends.sql", "SqlBackend", "standing", "check_write_allowed"),
    ("celeriac.backends.sql", "SqlBackend", "read_ready", "read_finished_results"),
    ("celeriac.backends.sqlite", "SQLiteBackend", "watching", "subscribe_to_results"),
    ("celeriac.backends.waiting", "WaitingBackend", "watching", "subscribe_to_results"),
    ("celeriac.backends.waiting", "WaitingBackend", "read_ready", "read_finished_results"),
    ("celeriac.compat.backends", "Backend", "attempt", "call_with_retries"),
    ("celeriac.compat.backends", "Backend", "written", "serialize_result_record"),
    ("celeriac.compat.backends", "Backend", "meta_of", "build_result_record"),
    ("celeriac.control.letters", "DeadLetterService", "span", "failure_time_range"),
    ("celeriac.control.letters", "DeadLetterService", "resolve", "resolve_id_prefix"),
    ("celeriac.control.letters", "DeadLetterService", "editable", "editable_call"),
    ("celeriac.control.letters", "DeadLetterService", "document", "to_json_document"),
    ("celeriac.control.letters", "DeadLetterService", "open_of", "waiting_letter_ids_of_tasks"),
    ("celeriac.control.letters", "DeadLetterService", "call", "decoded_call"),
    ("celeriac.control.letters", "DeadLetterService", "tasks", "task_names"),
    ("celeriac.control.letters", "DeadLetterService", "faults", "failure_groups"),
    ("celeriac.control.letters", "DeadLetterService", "catch_up", "record_queued_letters"),
    ("celeriac.control.letters", "DeadLetterService", "counts", "grouped_counts"),
    ("celeriac.control.runs", "History", "parts_of_workflows", "recent_workflow_runs"),
    ("celeriac.control.runs", "History", "with_prefix", "runs_with_id_prefix"),
    ("celeriac.control.runs", "History", "follow", "follow_run_updates"),
    ("celeriac.control.runs", "History", "is_kept", "is_recording_enabled"),
    ("celeriac.hooks", "HookList", "tell", "call_each"),
    ("celeriac.integrations.asgi", "HealthChecks", "celery", "check_workers"),
    ("celeriac.integrations.asgi", "HealthChecks", "live", "check_liveness"),
    ("celeriac.integrations.asgi", "HealthChecks", "ready", "check_broker_readiness"),
    ("celeriac.integrations.asgi", "Sender", "run", "run_in_thread"),
    ("celeriac.pending", "PendingCounts", "known", "known_task_count"),
    ("celeriac.pending", "PendingCounts", "reasons", "blocked_counts_by_reason"),
    ("celeriac.pending.results", "PendingCounts", "known", "known_task_count"),
    ("celeriac.pending.results", "PendingCounts", "reasons", "blocked_counts_by_reason"),
    ("celeriac.plan.model", "Plan", "candidates", "broker_urls"),
    ("celeriac.plan.model", "Plan", "on", "with_broker"),
    ("celeriac.plan.tables.queues", "Pool", "workers", "replica_range"),
    ("celeriac.records.audit", "AuditLog", "keep", "add_entry"),
    ("celeriac.records.records", "DeadLetterStore", "span", "failure_time_range"),
    ("celeriac.records.records", "DeadLetterStore", "settle", "mark_replayed"),
    ("celeriac.records.records", "DeadLetterStore", "settle_all", "mark_all_replayed"),
    ("celeriac.records.records", "DeadLetterStore", "take_over", "take_over_replay"),
    ("celeriac.records.records", "DeadLetterStore", "amend", "store_edited_message"),
    ("celeriac.records.records", "DeadLetterStore", "tasks", "task_names"),
    ("celeriac.records.records", "DeadLetterStore", "faults", "failure_groups"),
    ("celeriac.records.records", "DeadLetterStore", "with_prefix", "ids_with_prefix"),
    ("celeriac.records.records", "DeadLetterStore", "release", "release_claim"),
    ("celeriac.records.records", "DeadLetterStore", "counts", "grouped_counts"),
    ("celeriac.records.runs", "RunStore", "with_prefix", "ids_with_prefix"),
    ("celeriac.records.runs", "RunStore", "parts_of_workflows", "recent_workflow_runs"),
    ("celeriac.records.runs", "RunStore", "keep", "store_runs"),
    ("celeriac.schedule.scheduler", "DueTimeScheduleQueue", "refresh", "load_changed_schedules"),
    (
        "celeriac.transports.redis.transport",
        "ClusterTransport",
        "cluster_by",
        "get_or_create_cluster_topology",
    ),
    ("celeriac.transports.redis.transport", "Transport", "is_read", "is_queue_consumed"),
    ("celeriac.transports.sqlite.transport", "Transport", "letter_rule", "dead_letter_policy"),
]


@pytest.mark.parametrize(("module_name", "class_name", "released_name", "current_name"), METHOD_ALIASES)
def test_released_method_is_an_alias_of_the_current_method(
    module_name, class_name, released_name, current_name
):
    owner = getattr(import_module(module_name), class_name)

    assert getattr(owner, released_name) is getattr(owner, current_name)


@pytest.mark.parametrize(("module_name", "class_name", "released_name", "current_name"), METHOD_ALIASES)
def test_override_of_a_released_method_replaces_the_current_method(
    module_name, class_name, released_name, current_name
):
    owner = getattr(import_module(module_name), class_name)

    def override(self): ...

    subclass = type(owner)("Subclass", (owner,), {released_name: override})

    assert getattr(subclass, current_name) is override
    assert getattr(owner, current_name) is not override


def test_override_in_a_mixin_can_extend_the_renamed_method():
    class Base:
        def current(self):
            return "base"

    add_old_members(Base, {"released": "current"})

    class Mixin:
        def released(self):
            return f"mixin, {super().released()}"

    class Application(Mixin, Base): ...

    assert Application().current() == "mixin, base"


@pytest.mark.parametrize(("old", "current"), MODULES.items())
def test_old_path_imports_the_same_module(old, current):
    module = import_module(old)

    assert module is import_module(current)
    assert module.__spec__.name == module.__name__ == current


@pytest.mark.parametrize("module_name", NAMES)
def test_every_old_name_resolves(module_name):
    for old in NAMES[module_name]:
        owner, _, name = old.rpartition(".")
        module = import_module(module_name)

        assert hasattr(getattr(module, owner) if owner else module, name), old


@pytest.mark.slow
def test_old_names_import_nothing_in_advance():
    program = """
import sys, celeriac
loaded = {name for name in sys.modules if name.startswith("celeriac.")}
assert loaded == {"celeriac._version", "celeriac.compat", "celeriac.compat.renamed"}
import celeriac.records
assert "sqlalchemy" not in sys.modules
from celeriac.records import *
assert Records is DeadLetterStore
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.full
@pytest.mark.slow
def test_old_names_work_when_pytest_starts_after_celeriac(tmp_path):
    (tmp_path / "test_old.py").write_text("def test_old():\n    from celeriac.testing import Bench\n")
    # An installed wheel makes pytest rewrite the package's modules, as this call does.
    (tmp_path / "conftest.py").write_text("import pytest\npytest.register_assert_rewrite('celeriac')\n")
    program = (
        "import celeriac, pytest; raise SystemExit(pytest.main(['-q', '-p', 'celeriac.testing.plugin']))"
    )
    environ = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    subprocess.run([sys.executable, "-c", program], check=True, cwd=tmp_path, env=environ)


@pytest.mark.parametrize("executor", ["asyncio", "prefork", "processes", "processes.pool"])
def test_executor_has_its_released_path(executor):
    released, current = (
        import_module(f"celeriac.{package}.{executor}") for package in ("pools", "executors")
    )

    assert released.TaskPool is current.TaskPool
