"""The module paths and names of earlier releases, and the import hook that keeps them working.

No other module mentions an old name. The hook adds a module's old names after that module has been imported, so it
imports nothing by itself. Only a public name needs an entry (see the compatibility policy in docs/upgrading.md).
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any

#: The current path for each old one. The entry of a package also covers its modules.
MODULES = {
    "celeriac.adopting": "celeriac.onboarding.adopting",
    "celeriac.alive": "celeriac.system.alive",
    "celeriac.app.adoption": "celeriac.app.setup.adoption",
    "celeriac.app.brokers": "celeriac.app.setup.broker_selection",
    "celeriac.app.choice": "celeriac.app.setup.shared_selection",
    "celeriac.app.connection_settings": "celeriac.app.setup.connection_settings",
    "celeriac.app.factory": "celeriac.app.setup.factory",
    "celeriac.app.history": "celeriac.history.background",
    "celeriac.app.live": "celeriac.app.services.inspect_commands",
    "celeriac.app.loading": "celeriac.app.setup.loading",
    "celeriac.app.manifest": "celeriac.app.deployment.manifest",
    "celeriac.app.misrouting": "celeriac.app.checks.misrouting",
    "celeriac.app.missing_tasks": "celeriac.app.checks.missing_tasks",
    "celeriac.app.payload_sweeper": "celeriac.app.services.payload_sweeper",
    "celeriac.app.queues": "celeriac.app.services.backlog_polling",
    "celeriac.app.releases": "celeriac.app.deployment.releases",
    "celeriac.app.retention": "celeriac.app.services.retention",
    "celeriac.app.settings": "celeriac.app.setup.settings",
    "celeriac.app.store_locations": "celeriac.app.deployment.store_locations",
    "celeriac.app.verification": "celeriac.app.checks.verification",
    "celeriac.cli.rebuild": "celeriac.cli.move",
    "celeriac.cli.reschedule": "celeriac.cli.cancel",
    "celeriac.cli.tell": "celeriac.cli.pause",
    "celeriac.clock": "celeriac.system.clock",
    "celeriac.compat.canvas": "celeriac.compat.celery",
    "celeriac.compat.connection": "celeriac.compat.kombu",
    "celeriac.compat.settings": "celeriac.compat.celery",
    "celeriac.compat.subprocesses": "celeriac.compat.billiard",
    "celeriac.control.explaining.tracebacks": "celeriac.records.tracebacks",
    "celeriac.control.policies.occurrences": "celeriac.control.scheduling.occurrences",
    "celeriac.control.policies.schedules": "celeriac.control.scheduling.schedules",
    "celeriac.control.tracebacks": "celeriac.records.tracebacks",
    "celeriac.coordination.access_sql": "celeriac.coordination.sql.access",
    "celeriac.coordination.admission_sql": "celeriac.coordination.sql.admission",
    "celeriac.coordination.locked_limit_sql": "celeriac.coordination.sql.locked_limit",
    "celeriac.coordination.parked_sql": "celeriac.coordination.sql.parked",
    "celeriac.coordination.permit_reader_sql": "celeriac.coordination.sql.permit_reader",
    "celeriac.coordination.permit_rows_sql": "celeriac.coordination.sql.permit_rows",
    "celeriac.coordination.permits_redis": "celeriac.coordination.redis.permits",
    "celeriac.coordination.permits_scripts": "celeriac.coordination.redis.permit_scripts",
    "celeriac.coordination.permits_sql": "celeriac.coordination.sql.permits",
    "celeriac.coordination.rate_limit_sql": "celeriac.coordination.sql.rate_limit",
    "celeriac.coordination.stalls_sql": "celeriac.coordination.sql.stalls",
    "celeriac.coordination.streams_redis": "celeriac.coordination.redis.streams",
    "celeriac.coordination.streams_sql": "celeriac.coordination.sql.streams",
    "celeriac.coordination.tables": "celeriac.coordination.sql.tables",
    "celeriac.coordination.turns_sql": "celeriac.coordination.sql.turns",
    "celeriac.doctor.accounts": "celeriac.doctor.explaining.change_wording",
    "celeriac.doctor.backlogs": "celeriac.doctor.readings.backlogs",
    "celeriac.doctor.calls": "celeriac.doctor.release_checks.stored_calls",
    "celeriac.doctor.cards": "celeriac.doctor.explaining.cards",
    "celeriac.doctor.changes": "celeriac.doctor.detection.changes",
    "celeriac.doctor.compatibility": "celeriac.doctor.release_checks.manifests",
    "celeriac.doctor.detector": "celeriac.doctor.detection.detector",
    "celeriac.doctor.error_kinds": "celeriac.doctor.explaining.error_kinds",
    "celeriac.doctor.evidence": "celeriac.doctor.explaining.evidence",
    "celeriac.doctor.fast_paths": "celeriac.doctor.readings.fast_paths",
    "celeriac.doctor.fates": "celeriac.doctor.explaining.unfinished_calls",
    "celeriac.doctor.floods": "celeriac.doctor.readings.floods",
    "celeriac.doctor.host": "celeriac.doctor.readings.host",
    "celeriac.doctor.locations": "celeriac.doctor.explaining.code_locations",
    "celeriac.doctor.postgres": "celeriac.transports.postgres.readings",
    "celeriac.doctor.postgres_tables": "celeriac.doctor.readings.postgres_tables",
    "celeriac.doctor.release": "celeriac.doctor.release_checks.pending_work",
    "celeriac.doctor.servers": "celeriac.doctor.readings.servers",
    "celeriac.doctor.signals": "celeriac.doctor.detection.metrics",
    "celeriac.doctor.snapshot": "celeriac.doctor.readings.snapshot",
    "celeriac.doctor.stalls": "celeriac.doctor.readings.stalled_queues",
    "celeriac.doctor.stuck": "celeriac.doctor.readings.stuck_tasks",
    "celeriac.doctor.traits": "celeriac.doctor.detection.affected_calls",
    "celeriac.doctor.workers": "celeriac.doctor.readings.workers",
    "celeriac.executors.processes.pool": "celeriac.executors.processes.prefork_pool",
    "celeriac.executors.request_sets": "celeriac.compat.worker",
    "celeriac.flow.blocked.pending": "celeriac.app.pending.blocked",
    "celeriac.flow.pending": "celeriac.app.pending.blocked",
    "celeriac.history.canvas": "celeriac.message.canvas",
    "celeriac.observe.calls": "celeriac.history.calls",
    "celeriac.observe.canvas": "celeriac.message.canvas",
    "celeriac.observe.recorder": "celeriac.history.recorder",
    "celeriac.observe.runs": "celeriac.history.runs",
    "celeriac.observe.sizing": "celeriac.history.sizing",
    "celeriac.observe.task_events": "celeriac.history.task_events",
    "celeriac.polling": "celeriac.system.polling",
    "celeriac.pools": "celeriac.executors",
    "celeriac.private_files": "celeriac.system.private_files",
    "celeriac.publish.confirmed": "celeriac.transports.confirmed",
    "celeriac.records.faults": "celeriac.records.letter",
    "celeriac.scaffold": "celeriac.onboarding.scaffold",
    "celeriac.steps.calls": "celeriac.steps.children.calls",
    "celeriac.steps.canvas": "celeriac.steps.children.canvas",
    "celeriac.steps.claiming": "celeriac.steps.journals.claiming",
    "celeriac.steps.counting": "celeriac.steps.looping.counting",
    "celeriac.steps.eager_calls": "celeriac.steps.children.eager_calls",
    "celeriac.steps.ending": "celeriac.steps.journals.administration",
    "celeriac.steps.failures": "celeriac.steps.journals.stored_errors",
    "celeriac.steps.handling": "celeriac.steps.runs.failed_steps",
    "celeriac.steps.hosts": "celeriac.steps.journals.local_store_warning",
    "celeriac.steps.interruptions": "celeriac.steps.runs.interruptions",
    "celeriac.steps.iterators": "celeriac.steps.looping.iterators",
    "celeriac.steps.journal": "celeriac.steps.journals.documents",
    "celeriac.steps.loops": "celeriac.steps.looping.for_each",
    "celeriac.steps.naming": "celeriac.steps.runs.naming",
    "celeriac.steps.output": "celeriac.steps.runs.output",
    "celeriac.steps.position": "celeriac.steps.looping.position",
    "celeriac.steps.progress": "celeriac.steps.journals.progress",
    "celeriac.steps.read_ahead": "celeriac.steps.looping.read_ahead",
    "celeriac.steps.reading": "celeriac.steps.looping.keyed_reader",
    "celeriac.steps.replacing": "celeriac.steps.journals.replacing",
    "celeriac.steps.run": "celeriac.steps.runs.run",
    "celeriac.steps.scopes": "celeriac.steps.runs.scopes",
    "celeriac.steps.session": "celeriac.steps.runs.session",
    "celeriac.steps.stopping": "celeriac.steps.runs.stopping",
    "celeriac.steps.stored": "celeriac.steps.journals.claimed_journal",
    "celeriac.steps.suspending": "celeriac.steps.runs.suspending",
    "celeriac.steps.task_run": "celeriac.steps.runs.task_run",
    "celeriac.steps.transactions": "celeriac.steps.runs.transactions",
    "celeriac.stopping": "celeriac.system.stopping",
    "celeriac.stores.backoff": "celeriac.system.backoff",
    "celeriac.stores.children": "celeriac.system.children",
    "celeriac.stores.deadlines": "celeriac.system.deadlines",
    "celeriac.stores.forks": "celeriac.system.forks",
    "celeriac.stores.locks": "celeriac.system.locks",
    "celeriac.stores.loops": "celeriac.system.loops",
    "celeriac.stores.pool_process": "celeriac.system.pool_process",
    "celeriac.stores.silence": "celeriac.system.silence",
    "celeriac.tasks.after": "celeriac.flow.waits.waiting",
    "celeriac.tasks.hooks": "celeriac.hooks",
    "celeriac.tasks.retry": "celeriac.tasks.backoff",
    "celeriac.testing.bench": "celeriac.testing.harness",
    "celeriac.tutorial": "celeriac.onboarding.tutorial",
    "celeriac.wire": "celeriac.message.wire",
    "celeriac.worker.delayed": "celeriac.control.actions.rescheduling",
    "celeriac.worker.renaming": "celeriac.tasks.former_names",
    "celeriac.worker.validation": "celeriac.message.validation",
}

#: The modules of each package that 0.3 had directly in its parent package.
_GROUPED = {
    "celeriac.control.access": "arguments audit privacy",
    "celeriac.control.actions": "bulk operations rerunning rescheduling steps submitting",
    "celeriac.control.explaining": (
        "delay_reasons last_recorded output progress relatives repeats results verdict why"
    ),
    "celeriac.control.fleet": "deployments drain processes releasing work worker_queries workers",
    "celeriac.control.listing": "backlog chords dead_parts failures search workflows",
    "celeriac.control.policies": "breakers limits pausing",
    "celeriac.control.storage": "moving outbox rebuilding spool",
    "celeriac.control.scheduling": "schedules",
    "celeriac.flow.blocked": "export sweep_step sweeper",
    "celeriac.flow.interventions": "overrides pauses revocations",
    "celeriac.flow.merging": "batches claims unique",
    "celeriac.flow.permits": "direct dispatcher held_permits leases legacy releases worker_limits",
    "celeriac.flow.throttling": "breaker breaker_context charges costs ledger rates",
    "celeriac.flow.waits": "dependencies mailboxes outcomes value_types values waiting",
}
MODULES |= {
    f"{package.rpartition('.')[0]}.{module}": f"{package}.{module}"
    for package, modules in _GROUPED.items()
    for module in modules.split()
}

#: The current name for each old name of a module. "Class.old" is a member, and "module:name" is defined elsewhere.
NAMES = {
    "celeriac.backends.base": {
        "ResultBackend.standing": "check_write_allowed",
        "ResultBackend.be_patient": "apply_retry_defaults",
        "ResultBackend.kept": "encode_outcome",
        "ResultBackend.octets": "serialize_result",
        "ResultBackend.instead_of": "substitute_for_unstorable",
        "ResultBackend.attempt": "call_with_retries",
    },
    "celeriac.backends.chords": {
        "ChordBackend.take_in": "record_part_and_finish_chord",
        "ChordBackend.joined": "join_part_values",
        "ChordBackend.part_payload": "encode_part_outcome",
    },
    "celeriac.backends.postgres": {"PostgresBackend.watching": "subscribe_to_results"},
    "celeriac.backends.redis.backend": {
        "RedisBackend.standing": "check_write_allowed",
        "RedisBackend.part_payload": "encode_part_outcome",
    },
    "celeriac.backends.sql": {
        "SqlBackend.standing": "check_write_allowed",
        "SqlBackend.read_ready": "read_finished_results",
    },
    "celeriac.backends.sqlite": {"SQLiteBackend.watching": "subscribe_to_results"},
    "celeriac.backends.waiting": {
        "WaitingBackend.watching": "subscribe_to_results",
        "WaitingBackend.read_ready": "read_finished_results",
    },
    "celeriac.compat.backends": {
        "Backend.attempt": "call_with_retries",
        "Backend.written": "serialize_result_record",
        "Backend.meta_of": "build_result_record",
    },
    "celeriac.control.broker": {
        "holders": "all_consumers",
        "viewing": "open_searchable_admin",
        "Overview": "QueueOverview",
        "read_overview": "read_queue_overview",
        "read_partial_overview": "read_overview_of_available_queues",
        "queues_without_letters": "queue_reports_without_dead_letter_counts",
        "consumers": "list_live_consumers",
        "count_readers": "count_consumers_by_queue",
        "is_alive": "is_consumer_alive",
        "is_internal": "is_control_or_event_queue",
        "paused_queues": "read_paused_queues",
        "queue_states": "queue_states_with_consumer_counts",
        "called": "celeriac.transports.admin:name_consumer_after_its_worker",
    },
    "celeriac.control.cancelling": {"choose": "task_filter"},
    "celeriac.control.letters": {
        "Letters": "DeadLetterService",
        "Failure": "LetterOperationFailure",
        "Outcome": "LetterOperationResult",
        "DeadLetterService.span": "failure_time_range",
        "DeadLetterService.resolve": "resolve_id_prefix",
        "DeadLetterService.editable": "editable_call",
        "DeadLetterService.document": "to_json_document",
        "DeadLetterService.open_of": "waiting_letter_ids_of_tasks",
        "DeadLetterService.call": "decoded_call",
        "DeadLetterService.tasks": "task_names",
        "DeadLetterService.faults": "failure_groups",
        "DeadLetterService.catch_up": "record_queued_letters",
        "DeadLetterService.counts": "grouped_counts",
    },
    "celeriac.control.runs": {
        "document": "run_to_json",
        "state_since": "current_state_start_time",
        "workers_of": "workers_that_ran_task",
        "History.parts_of_workflows": "recent_workflow_runs",
        "History.with_prefix": "runs_with_id_prefix",
        "History.is_kept": "is_recording_enabled",
        "History.follow": "follow_run_updates",
    },
    "celeriac.coordination.redis": {
        "RedisCoordination": "celeriac.coordination.redis.store:RedisCoordination"
    },
    "celeriac.coordination.sql": {"SqlCoordination": "celeriac.coordination.sql.store:SqlCoordination"},
    "celeriac.flow.waits.waiting": {"dependency_headers": "celeriac.message.dependencies:dependency_headers"},
    "celeriac.hooks": {
        "follow": "connect_hooks",
        "guarded": "call_hook_safely",
        "run_of": "run_from_request",
        "HookList.tell": "call_each",
    },
    "celeriac.integrations.asgi": {
        "Checks": "HealthChecks",
        "Sent": "SentTaskHandle",
        "health": "health_check_app",
        "sender_of": "sender_from_scope",
        "HealthChecks.live": "check_liveness",
        "HealthChecks.ready": "check_broker_readiness",
        "HealthChecks.celery": "check_workers",
        "Sender.run": "run_in_thread",
    },
    "celeriac.integrations.django.logs": {"log_as_planned": "configure_logging"},
    "celeriac.integrations.django.project": {
        "check_plan": "run_plan_system_check",
        "to_check_message": "error_to_django_check_message",
    },
    "celeriac.integrations.fastapi": {"Sent": "SentTaskHandle"},
    "celeriac.observe": {"health_of": "summarize_health", "workers_in": "read_worker_health"},
    "celeriac.observe.metrics.names": {"Family": "MetricFamily"},
    "celeriac.pending.results": {
        "PendingCounts.known": "known_task_count",
        "PendingCounts.reasons": "blocked_counts_by_reason",
    },
    "celeriac.plan": {
        "is_guarded": "uses_message_security",
        "check_calls": "check_schedule_arguments",
        "matching_tasks_key": "matching_task_pattern",
        "check_targets": "check_container_readiness",
        "console_process": "build_console_process_spec",
        "effective": "pool_with_profile_defaults",
        "topology": "list_plan_processes",
    },
    "celeriac.plan.model": {"Plan.candidates": "broker_urls", "Plan.on": "with_broker"},
    "celeriac.plan.tables.queues": {"Pool.workers": "replica_range"},
    "celeriac.records": {
        "Fault": "FailureSummary",
        "Mishap": "RunError",
        "Seen": "RunRecord",
        "Sighting": "RunEvent",
        "in_order": "sort_events",
        "joined": "merge_runs",
        "last_life": "latest_generation",
        "Audit": "AuditLog",
        "Records": "DeadLetterStore",
        "Runs": "RunStore",
    },
    "celeriac.records.audit": {"AuditLog.keep": "add_entry"},
    "celeriac.records.records": {
        "DeadLetterStore.span": "failure_time_range",
        "DeadLetterStore.settle": "mark_replayed",
        "DeadLetterStore.settle_all": "mark_all_replayed",
        "DeadLetterStore.take_over": "take_over_replay",
        "DeadLetterStore.amend": "store_edited_message",
        "DeadLetterStore.tasks": "task_names",
        "DeadLetterStore.faults": "failure_groups",
        "DeadLetterStore.with_prefix": "ids_with_prefix",
        "DeadLetterStore.release": "release_claim",
        "DeadLetterStore.counts": "grouped_counts",
    },
    "celeriac.records.runs": {
        "RunStore.with_prefix": "ids_with_prefix",
        "RunStore.parts_of_workflows": "recent_workflow_runs",
        "RunStore.keep": "store_runs",
    },
    "celeriac.schedule.scheduler": {
        "is_ours": "is_celeriac_scheduler",
        "ScheduleQueue": "DueTimeScheduleQueue",
        "remove_unsupported_schedules": "remove_schedules_unsupported_by_scheduler",
        "DueTimeScheduleQueue.refresh": "load_changed_schedules",
    },
    "celeriac.tasks.backoff": {
        "Died": "celeriac.tasks.outcomes:ProcessDied",
        "ProcessDied": "celeriac.tasks.outcomes:ProcessDied",
        "guard": "celeriac.tasks.running:wrap_task_run",
        "wrap_task_run": "celeriac.tasks.running:wrap_task_run",
        "is_announced": "is_retry_logged",
    },
    "celeriac.testing": {"Bench": "Harness", "Retrying": "RetriedTask", "Sending": "SentTask"},
    "celeriac.testing.harness": {"Bench": "Harness"},
    "celeriac.transports.redis.transport": {
        "ClusterTransport.cluster_by": "get_or_create_cluster_topology",
        "Transport.is_read": "is_queue_consumed",
    },
    "celeriac.transports.sqlite.transport": {"Transport.letter_rule": "dead_letter_policy"},
}


def install() -> None:
    """Put the hook before all other import hooks, and add the old names of the modules that are already imported."""
    sys.meta_path[:] = [_FINDER, *(finder for finder in sys.meta_path if finder is not _FINDER)]
    for name in NAMES.keys() & sys.modules.keys() - _completed:
        _add_old_names(sys.modules[name])


class _Finder:
    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith("celeriac."):
            return None
        if current := _current_path(name):
            loader: Any = _MovedModuleLoader(current)
            return ModuleSpec(name, loader) if find_spec(current) else None
        if name in NAMES:
            # Skip the hooks before this one, which may be the callers.
            for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
                if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)):
                    loader = _OldNamesLoader(spec.loader)
                    spec.loader = loader
                    return spec
        return None


def _current_path(name: str) -> str | None:
    prefix = name
    while prefix and prefix not in MODULES:
        prefix = prefix.rpartition(".")[0]
    return MODULES[prefix] + name.removeprefix(prefix) if prefix else None


class _MovedModuleLoader:
    """Loads an old path as the very module that has the current path, so that its state exists only once."""

    def __init__(self, current: str) -> None:
        self._current = current

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = import_module(self._current)
        self._own_spec = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._own_spec  # The import system has replaced it with that of the old path.


class _OldNamesLoader:
    """Runs a module with its own loader, and then adds its old names."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        _add_old_names(module)


def _add_old_names(module: ModuleType) -> None:
    _completed.add(module.__name__)
    namespace = vars(module)
    members: dict[str, dict[str, str]] = {}
    lazy: dict[str, str] = {}
    for old, current in NAMES[module.__name__].items():
        owner, _, member = old.rpartition(".")
        if owner:
            members.setdefault(owner, {})[member] = current
            continue
        if current in namespace:
            namespace[old] = namespace[current]
        else:
            lazy[old] = current
        if "__all__" in namespace:
            namespace["__all__"].append(old)
    for owner, names in members.items():
        add_old_members(namespace[owner], names)
    if lazy:
        _add_lazy_names(module, lazy)


def _add_lazy_names(module: ModuleType, names: Mapping[str, str]) -> None:
    own_getattr = vars(module).get("__getattr__")

    def get_attribute(name: str) -> Any:
        if name in names:
            path, _, current = names[name].rpartition(":")
            return getattr(import_module(path) if path else module, current)
        if own_getattr is None:
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        return own_getattr(name)

    vars(module)["__getattr__"] = get_attribute


def add_old_members(cls: Any, names: Mapping[str, str]) -> None:
    """Add old names to a class. A subclass that overrides an old name then also overrides the current one."""
    for old, current in names.items():
        setattr(cls, old, next(vars(owner)[current] for owner in cls.__mro__ if current in vars(owner)))

    def copy_overrides(subclass: type, /, **options: Any) -> None:
        super(cls, subclass).__init_subclass__(**options)
        for old, current in names.items():
            members = next(vars(owner) for owner in subclass.__mro__ if {old, current} & vars(owner).keys())
            if current not in members:
                setattr(subclass, current, members[old])

    cls.__init_subclass__ = classmethod(copy_overrides)


_FINDER = _Finder()
_completed: set[str] = set()
