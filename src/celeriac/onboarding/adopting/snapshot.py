"""A snapshot of a Celery app's configuration, taken in a subprocess.

`main` receives a file descriptor and a `SnapshotRequest` as JSON, and writes the snapshot to that descriptor as JSON.
"""

import os
import random
import sys
import traceback
from collections.abc import Callable, Iterator
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec
lazy from celery import Celery
lazy from celery.app.defaults import SETTING_KEYS
lazy from celery.app.task import extract_exec_options
lazy from celery.exceptions import QueueNotFound
lazy from celery.local import Proxy

from celeriac.onboarding.adopting.construction import Construction, ConstructionLog
from celeriac.onboarding.adopting.schedule_comparison import ScheduleComparison
from celeriac.onboarding.adopting.trial import Edit, apply_edits_on_import
lazy from celeriac.app import load_app
lazy from celeriac.app.checks.caches import find_caches_beside_stores
lazy from celeriac.app.checks.ineffective_setups import find_unchecked_certificates
lazy from celeriac.app.checks.misrouting import other_apps_with_tasks
lazy from celeriac.app.checks.verification import find_unapplied_settings
lazy from celeriac.internals.app_lookup import find_app
lazy from celeriac.internals.celery import resolve_app_proxy
lazy from celeriac.internals.configuration import KNOWN_SETTINGS, OLD_SETTINGS, is_set, own_layers
lazy from celeriac.onboarding.adopting.next_calls import compare_next_calls
lazy from celeriac.plan import read_plan
lazy from celeriac.plan.app_urls import AppUrls
lazy from celeriac.plan.executors import TIME_LIMITS
lazy from celeriac.protocols import BoundTask
lazy from celeriac.runtime import configured_plan

#: The audit events of network access. Clients written in C, such as psycopg2, do not raise them.
_NETWORK_EVENTS = ("socket.connect", "socket.getaddrinfo")

#: The queue of a task that Celery refuses to route.
UNDECLARED_QUEUE = "undeclared"

#: The task attributes that affect how it runs.
_TASK_ATTRIBUTES = (
    "acks_late", "acks_on_failure_or_timeout", "reject_on_worker_lost", "serializer",
    "rate_limit", "max_retries", "default_retry_delay", "ignore_result", "track_started",
    "store_errors_even_if_ignored", "expires", "priority", "send_events", "autoretry_for", "retry_backoff",
    "retry_backoff_max", "retry_jitter", "result_expires",
)  # fmt: skip


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """How to load the app as a sender does that starts outside the project.

    Attributes:
        root: The project's directory, which is added to the import path.
        django_settings: The settings module, which `manage.py` imports before anything else. It is None if a
            launcher sets up Django.
        edits: The edits that adopt the project's apps. Without any, the app is loaded unchanged.
    """

    root: str
    django_settings: str | None
    edits: tuple[Edit, ...] = ()


class SnapshotRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What to take a snapshot of.

    Attributes:
        app: The app's import path, as for `celery -A`.
        plan: A plan file to apply first.
        includes: Modules that workers import in addition to the app's own, as with `celery worker --include`.
        suspected: Modules that appear to define tasks. They are never imported.
        queues: Queues that workers consume in addition to those that the app declares.
        allow_connections: Whether the app may open network connections while it is imported.
        trial: Set to load the app as a sender.
        compares_schedules: Whether to compare the schedulers' next calls, which needs `plan`.
    """

    app: str
    plan: str | None = None
    includes: tuple[str, ...] = ()
    suspected: tuple[str, ...] = ()
    queues: tuple[str, ...] = ()
    allow_connections: bool = False
    trial: Trial | None = None
    compares_schedules: bool = False


class AppVariable(msgspec.Struct, frozen=True):
    """A module that holds the app, the app's name in it, and the module's file."""

    module: str = ""
    variable: str = "app"
    file: str | None = None


class AppSnapshot(msgspec.Struct, kw_only=True):
    """An app's configuration as plain values. Other objects are represented by the name of their type.

    Attributes:
        settings: All Celery settings.
        own: The settings that the project sets itself.
        unknown: Settings of the project that Celery does not have.
        broker: The broker URL, including its password.
        results: The result backend URL, including its password.
        queues: The queues that a worker consumes without `-Q`.
        declarations: How each known queue is declared on the broker.
        tasks: The attributes and route of each task.
        schedules: The entries of `beat_schedule`.
        has_database_schedules: Whether django-celery-beat is installed.
        has_celery_command: Whether a Django app defines a `celery` management command, which is a launcher.
        has_plan: Whether the app applies a plan itself.
        connected: The addresses to which the import tried to connect.
        named: The variable that the app's import path refers to.
        origin: The variable in the module that creates the app.
        construction: The statement that constructs the app, if it is in the project.
        unimported: The suspected task modules that the app does not import.
        second_apps: With a plan, the construction of each other app that owns tasks and has no plan, by import path.
        unapplied: With a plan, the message and the fix for each of its values that is not in effect.
        next_calls: The comparison of the schedulers, if it was requested.
        django_settings: The name of Django's settings module.
        django_settings_file: The file of that module.
        django_apps: The names of the apps that Django has loaded.
    """

    name: str
    settings: dict[str, Any]
    own: list[str]
    unknown: list[str]
    broker: str
    results: str
    backend: str
    queues: dict[str, Any]
    declarations: dict[str, dict[str, Any]]
    tasks: dict[str, dict[str, Any]]
    schedules: dict[str, dict[str, object]]
    is_django: bool
    has_database_schedules: bool = False
    connected: list[str]
    unimported: list[str] = []
    second_apps: dict[str, Construction | None] = {}
    unapplied: list[tuple[str, str | None]] = []
    has_celery_command: bool = False
    has_plan: bool = False
    named: AppVariable = AppVariable()
    origin: AppVariable = AppVariable()
    construction: Construction | None = None
    next_calls: ScheduleComparison = msgspec.field(default_factory=ScheduleComparison)
    django_settings: str | None = None
    django_settings_file: str | None = None
    django_apps: list[str] = []


class SnapshotFailure(msgspec.Struct, kw_only=True):
    """The exception that prevented a snapshot, and where it was raised."""

    kind: str
    message: str
    at: str | None
    missing: str | None
    connected: list[str]


type SnapshotOutcome = AppSnapshot | SnapshotFailure


class IncludeError(Exception):
    """A module that was named with `--include` cannot be imported."""


def intercept_network_connections(
    *, allow: bool, on_blocked: Callable[[], object] = lambda: None
) -> list[str]:
    """Return a list to which each attempted connection is added. Unless `allow` is set, the attempts fail."""
    attempts: list[str] = []

    def record_or_block_connection_attempt(event: str, arguments: tuple[object, ...]) -> None:
        if event in _NETWORK_EVENTS:
            address = str(arguments[1] if event == "socket.connect" else arguments[:2])
            if address not in attempts:
                attempts.append(address)
            if not allow:
                on_blocked()
                raise ConnectionRefusedError(111, "celeriac adopt blocks connections during the import")

    sys.addaudithook(record_or_block_connection_attempt)
    return attempts


def import_app_and_take_snapshot(request: SnapshotRequest, connected: list[str]) -> AppSnapshot:
    """Import the app and its tasks as a worker would, and return its configuration."""
    constructions = ConstructionLog()
    if request.trial is not None:
        _start_as_sender(request.trial)
    app = _import_app_with_optional_plan(request.app, request.plan)
    app.loader.import_default_modules()
    for module in request.includes:
        try:
            import_module(module)
        except Exception as error:
            raise IncludeError(f"{module} cannot be imported: {type(error).__qualname__}: {error}") from error
    app.finalize(auto=True)
    conf = app.conf
    names = sorted(SETTING_KEYS - {"deprecated_settings"})
    explicit_settings = [name for name in names if is_set(conf, name)]
    # `as_uri` only formats the URL. It does not connect.
    with app.connection_for_write() as connection:
        broker = connection.as_uri(include_password=True)
    named, origin = _find_app_variables(app, request.app)
    django_settings = os.environ.get("DJANGO_SETTINGS_MODULE")
    # Routing a task adds its queue to the app, so read the default queues first.
    default_queues = {name: _snapshot_queue_declaration(queue) for name, queue in app.amqp.queues.items()}
    tasks = {
        name: _snapshot_task_options_and_route(app, task)
        for name, task in app.tasks.items()
        if not name.startswith("celery.")
    }
    snapshot = AppSnapshot(
        name=app.main or request.app.partition(".")[0].partition(":")[0],
        settings={name: to_json_value(conf[name]) for name in names},
        own=explicit_settings,
        unknown=sorted(_find_settings_unknown_to_celery(app)),
        broker=AppUrls.from_settings(conf).broker or broker,
        results=str(conf.result_backend or ""),
        backend=_result_backend_class_name(app),
        queues=default_queues,
        declarations=_queue_declarations(app, request.queues),
        tasks=tasks,
        schedules={
            name: to_json_value(dict(entry))
            for name, entry in _iter_beat_schedule_entries(conf.beat_schedule)
        },
        is_django="django" in sys.modules and bool(django_settings),
        has_database_schedules="django_celery_beat" in sys.modules,
        connected=connected,
        unimported=[module for module in request.suspected if module not in sys.modules],
        has_celery_command=_has_django_celery_management_command(),
        has_plan=hasattr(app, "celeriac"),
        named=named,
        origin=origin,
        construction=constructions.find(app),
        django_settings=django_settings,
        django_settings_file=_namespace_of(django_settings or "").get("__file__"),
        django_apps=[config.name for config in _django_app_configs()],
    )
    if request.plan is not None:
        _verify_plan(app, snapshot, constructions)
    if request.compares_schedules:
        snapshot.next_calls = _compare_next_calls(app, request)
    return snapshot


def _start_as_sender(trial: Trial) -> None:
    sys.path.insert(0, trial.root)
    if trial.edits:
        apply_edits_on_import(trial.edits)
    if trial.django_settings:
        os.environ["DJANGO_SETTINGS_MODULE"] = trial.django_settings
        import_module("django").setup()


def _compare_next_calls(app: Celery, request: SnapshotRequest) -> ScheduleComparison:
    try:
        return compare_next_calls(app, may_connect=request.allow_connections)
    except Exception as error:  # An invalid entry would also stop Celery's beat, but not the workers.
        return ScheduleComparison(not_compared=[f"the schedules: {type(error).__name__}: {error}"])


def _verify_plan(app: Any, snapshot: AppSnapshot, constructions: ConstructionLog) -> None:
    snapshot.second_apps = {
        path: constructions.find(other)
        for other, path in other_apps_with_tasks(app, app.celeriac.plan).items()
    }
    problems = [*find_unchecked_certificates(app), *find_caches_beside_stores(configured_plan(app))]
    refusals = [problem for problem in problems if problem.severity == "error"]
    snapshot.unapplied = [
        (f"{error.code} {error.message}", error.fix) for error in (*find_unapplied_settings(app), *refusals)
    ]


def _django_app_configs() -> list[Any]:
    registry = sys.modules.get("django.apps")
    if registry is None or not registry.apps.ready:
        return []
    return list(registry.apps.get_app_configs())


def _has_django_celery_management_command() -> bool:
    return any(
        Path(config.path, "management", "commands", "celery.py").is_file() for config in _django_app_configs()
    )


def _find_app_variables(app: Celery, app_path: str) -> tuple[AppVariable, AppVariable]:
    """Return the variable that `app_path` refers to, and the one in the module that creates the app."""
    module, _, attribute = app_path.partition(":")
    parent, _, last = module.rpartition(".")
    # Like Celery, accept "proj" for proj/celery.py, and "proj.app" for the variable `app` in `proj`.
    named = _find_variable(app, [f"{module}.celery", module, parent], follows_proxies=True)
    # Python lists the modules in the order in which their imports have ended.
    imported = [name for name in list(sys.modules) if name.partition(".")[0] not in ("celery", "celeriac")]
    origin = _find_variable(app, imported, follows_proxies=False)
    # A module's `__getattr__` can provide an app that no variable holds.
    written = AppVariable(module, attribute or "app") if module in sys.modules else AppVariable(parent, last)
    return named or origin or written, origin or named or written


def _find_variable(app: Any, modules: list[str], *, follows_proxies: bool) -> AppVariable | None:
    for module in modules:
        namespace = _namespace_of(module)
        # The module may also have imported `current_app`.
        for variable in sorted(namespace, key=lambda key: key == "current_app"):
            value = namespace[variable]
            if value is app or (follows_proxies and type(value) is Proxy and value == app):
                return AppVariable(module, variable, namespace.get("__file__"))
    return None


def _namespace_of(module: str) -> dict[str, Any]:
    try:
        # `vars` would make a lazy module load itself.
        return dict(object.__getattribute__(sys.modules.get(module), "__dict__"))
    except AttributeError:
        return {}


def _queue_declarations(app: Any, consumed: tuple[str, ...]) -> dict[str, dict[str, Any]]:
    queues = app.amqp.queues
    quorum = (app.conf.broker_transport_options or {}).get("quorum_queues", ())
    declarations = {}
    for name in dict.fromkeys([*queues, *consumed]):
        if name in queues or queues.create_missing:
            declaration = _snapshot_queue_declaration(queues[name])
            default_type = "quorum" if name in quorum else "classic"
            queue_type = (declaration["arguments"] or {}).get("x-queue-type", default_type)
            declarations[name] = {**declaration, "queue type": queue_type}
    return declarations


def _import_app_with_optional_plan(app_path: str, plan: str | None) -> Any:
    if plan is not None:
        # The draft is in a temporary directory until it is verified, but its paths are relative to the project.
        return load_app(msgspec.structs.replace(read_plan(plan), folder=Path.cwd()), app_path)
    app = find_app(app_path)
    return resolve_app_proxy(app)


def _iter_beat_schedule_entries(schedule: Any) -> Iterator[tuple[str, Any]]:
    for name, entry in (schedule or {}).items():
        yield str(name), entry if isinstance(entry, dict) else {"entry": entry}


def _result_backend_class_name(app: Celery) -> str:
    try:
        # Celery has one class for Redis with and without TLS, and Celeriac has two.
        return type(app.backend).__qualname__.removeprefix("Tls")
    except Exception as error:  # A missing client library must not prevent the rest of the snapshot.
        return f"{type(error).__name__}: {error}"


def _snapshot_task_options_and_route(app: Celery, task: BoundTask) -> dict[str, object]:
    options = {name: value for name, value in extract_exec_options(task).items() if value is not None}
    # Stock Celery copies the app's time limits to each task. With a plan, the worker applies them.
    time_limits = {name: options.pop(name, app.conf[f"task_{name}"]) for name in TIME_LIMITS}
    try:
        route = app.amqp.router.route(options, task.name, task_type=task)
    except QueueNotFound:
        route = {"queue": UNDECLARED_QUEUE}
    queue = route.pop("queue", None)
    attributes = {
        name: to_json_value(getattr(task, name)) for name in _TASK_ATTRIBUTES if hasattr(task, name)
    }
    return {
        **attributes,
        **to_json_value(time_limits),
        "module": task.__module__,
        "queue": _snapshot_queue_declaration(queue) if hasattr(queue, "name") else to_json_value(queue),
        "route": to_json_value(route),
    }


def _snapshot_queue_declaration(queue: Any) -> dict[str, Any]:
    exchange = queue.exchange
    return {
        "name": queue.name,
        "exchange": exchange.name if exchange else None,
        "type": exchange.type if exchange else None,
        "routing_key": queue.routing_key,
        "arguments": to_json_value(queue.queue_arguments),
    }


def _find_settings_unknown_to_celery(app: Celery) -> Iterator[str]:
    """Yield the settings of the project that Celery does not know."""
    conf = app.conf
    prefix = (conf.prefix or "").upper()
    for layer in own_layers(conf):
        for key in _keys_of_config_layer(layer):
            name = str(key)
            if prefix and name.upper().startswith(prefix):
                name = name[len(prefix) :]
            elif prefix or name.startswith("_"):
                continue
            known = KNOWN_SETTINGS | OLD_SETTINGS
            if not known.isdisjoint((key, name.lower(), name.upper())) or not _looks_like_celery_setting_name(
                name
            ):
                continue
            # Skip a framework's own key if the code has copied its value to the real setting.
            selected = name.lower().removeprefix("celery_")
            if selected not in KNOWN_SETTINGS or conf.get(selected) != layer[key]:
                yield name.lower()


def _keys_of_config_layer(layer: Any) -> list[object]:
    try:
        return list(layer)
    except TypeError, RuntimeError:
        return []


def _looks_like_celery_setting_name(name: str) -> bool:
    return name.lower().startswith(
        ("task_", "worker_", "broker_", "result_", "beat_", "celery", "event_", "control_")
    )


def to_json_value(value: object) -> Any:
    """Convert a value to JSON types. Durations become seconds, and other objects become their name or repr."""
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, dict):
        return {str(key): to_json_value(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        items = [to_json_value(item) for item in value]
        return sorted(items, key=str) if isinstance(value, set | frozenset) else items
    if isinstance(value, type) or callable(value):
        return (
            f"{getattr(value, '__module__', '')}.{getattr(value, '__qualname__', type(value).__qualname__)}"
        )
    text = repr(value)
    return type(value).__qualname__ if " at 0x" in text else text


def _error_file_and_line(error: BaseException) -> str | None:
    """Return the innermost traceback location in the project's own code, or else the innermost one overall."""
    frames = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if not frame.filename.startswith("<") and frame.filename != __file__
    ]
    project_folder = str(Path.cwd())
    project_frames = [
        frame
        for frame in frames
        if frame.filename.startswith(project_folder) and "site-packages" not in frame.filename
    ]
    # Celery's `find_app` wraps the original error, so the location is in its cause.
    if not project_frames and error.__cause__ is not None:
        return _error_file_and_line(error.__cause__)
    last = (project_frames or frames)[-1:]
    return f"{last[0].filename}:{last[0].lineno}" if last else None


def main(arguments: list[str]) -> None:
    """Take the requested snapshot and write it to the file descriptor given in `arguments`."""
    descriptor, encoded = arguments
    request = msgspec.json.decode(encoded, type=SnapshotRequest)
    sys.path.insert(0, str(Path.cwd()))
    # Apps pick random times for their schedules, and the snapshots must agree on them.
    random.seed(0)
    # JSON permits leading whitespace, and it tells the parent about a blocked connection even if the app then exits.
    connected = intercept_network_connections(
        allow=request.allow_connections, on_blocked=lambda: os.write(int(descriptor), b" ")
    )
    outcome: SnapshotOutcome
    try:
        outcome = import_app_and_take_snapshot(request, connected)
    except Exception as error:  # Any error from the project is reported to the parent.
        outcome = SnapshotFailure(
            kind=type(error).__qualname__,
            message=str(error),
            at=_error_file_and_line(error),
            missing=error.name if isinstance(error, ModuleNotFoundError) else None,
            connected=connected,
        )
    kind = "snapshot" if isinstance(outcome, AppSnapshot) else "failure"
    with os.fdopen(int(descriptor), "wb") as out:
        out.write(msgspec.json.encode({kind: msgspec.structs.asdict(outcome)}, enc_hook=str))
    # Exit without waiting for threads or anything else that the project started.
    sys.stdout.flush()
    os._exit(0)
