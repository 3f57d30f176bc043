"""Access to an app's settings that is correct for every way to configure it.

A setting has up to three names: `task_routes`, the same with the app's namespace, as in Django's `CELERY_TASK_ROUTES`,
and the name from before Celery 4, `CELERY_ROUTES`. It can be in several layers: the assignments, the configuration
object and the defaults. Celery searches one layer at a time.

Reading `conf.name` always returns the value that Celery uses. Everything else goes through this module.
"""

import threading
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from typing import Any

from celery import signals
from celery.app.base import PendingConfiguration
from celery.app.defaults import _OLD_SETTING_KEYS, DEFAULTS, SETTING_KEYS
from celery.utils.collections import ConfigurationView
from celery.utils.dispatch import Signal
from celery.utils.functional import maybe_list

#: Every setting that Celery reads, including those that are missing from its own list.
KNOWN_SETTINGS: frozenset[str] = frozenset(SETTING_KEYS) | {
    "CELERY_DB_REUSE_MAX",
    "cassandra_secure_bundle_path",
    "dynamodb_endpoint_url",
    "firestore_project",
    "gcs_threadpool_maxsize",
    "override_backends",
    "redis_backend_credential_provider",
    "redis_backend_health_check_interval",
    "redis_client_name",
    "result_backend_thread_safe",
}

#: The uppercase setting names from before Celery 4, which it still reads.
OLD_SETTINGS: frozenset[str] = frozenset(_OLD_SETTING_KEYS)

_MARKER = sentinel("_MARKER")
_View: Any = ConfigurationView  # Its annotations are wrong.


def is_set(conf: Any, name: str) -> bool:
    """Return whether Celery takes a setting from anywhere but its defaults. This loads the app's configuration."""
    conf.finalize()
    if isinstance(default := DEFAULTS.get(name), dict) and conf[name] != default:
        # `conf.broker_transport_options["sep"] = ":"` changes the app's own copy of the default.
        return True
    defaults = {_name_in_defaults(conf, name): _MARKER}
    return _look_up(conf, name, [*conf.maps[:-1], defaults]) is not _MARKER


def write_settings(conf: Any, /, **values: object) -> None:
    """Assign settings, each under a name that nothing hides. This does not load the app's configuration."""
    if not isinstance(conf.changes, PendingConfiguration):
        values = {_name_to_write(conf, name): value for name, value in values.items()}
    conf.update(**values)


def remove_assignment(conf: Any, name: str) -> None:
    """Undo `write_settings` for one setting of a configured app."""
    conf.changes.pop(_name_to_write(conf, name), None)


def replace_default(conf: Any, name: str, value: object) -> None:
    """Replace Celery's default of a setting for one configured app. `is_set` is not affected."""
    conf.maps[-1][_name_in_defaults(conf, name)] = value


def add_entries(conf: Any, name: str, entries: Mapping[str, object]) -> None:
    """Add entries to a setting that is a mapping, in place, because the application may still be filling it."""
    if entries:
        current = conf[name]
        extended = current if isinstance(current, MutableMapping) else dict(current or {})
        extended.update(entries)
        write_settings(conf, **{name: extended})


def add_items(conf: Any, name: str, items: Sequence[str]) -> None:
    """Add the missing items to a setting that is a sequence. A list is extended in place, and a tuple stays a tuple."""
    current = conf[name]
    if not isinstance(current, list | tuple) or not is_set(conf, name):
        current = list(maybe_list(current) or ())
    if missing := [item for item in items if item not in current]:
        current += tuple(missing)
        write_settings(conf, **{name: current})


def own_layers(conf: Any) -> list[Any]:
    """Return the mappings that the application has configured, with the names that it wrote."""
    return conf.maps[:-1]


def call_on_setting_change(conf: Any, on_change: Callable[[], None]) -> None:
    """Call a function after each assignment to the settings of a configured app.

    Celery's own observers see only `conf.update()`.
    """
    # An assignment to `conf.changes` would create a setting of that name.
    conf.maps[0] = vars(conf)["changes"] = ChangeNotifyingDict(conf.changes, on_change)


def call_when_configured(app: Any, function: Callable[[], None]) -> Callable[[], None]:
    """Call a function once, when Celery loads the configuration of an app that is not configured yet.

    `on_after_configure` alone is not enough. Celery only logs a handler's exception, and other threads can read the
    settings before the handlers have run. Here they wait, and every read raises the exception.

    Returns:
        A function that loads the configuration now.
    """
    conf, lock = app.conf, threading.RLock()
    settings_class: Any = type(conf)
    is_called = False
    failure: Exception | None = None

    def call_once(**_: object) -> None:
        nonlocal is_called, failure
        with lock:
            if is_called:
                return
            is_called = True
            try:
                function()
            except Exception as error:
                failure = error
                conf_now = app.conf  # `config_from_object(force=True)` replaces the object.
                object.__setattr__(conf_now, "__class__", GuardedSettings)
            else:
                object.__setattr__(conf, "__class__", settings_class)

    class GuardedSettings(settings_class):
        def __getitem__(self, key: str) -> Any:
            with lock:
                try:
                    return settings_class.__getitem__(self, key)
                finally:
                    if failure is not None:
                        raise failure

    def load() -> None:
        app.conf.finalize()
        call_once()  # An earlier handler may be the caller.
        if failure is not None:
            raise failure

    object.__setattr__(conf, "__class__", GuardedSettings)
    app.on_after_configure.connect(call_once, weak=False)
    return load


def track_configuration_handlers(app: Any) -> None:
    """Keep a record of the `on_after_configure` handlers that have been called. The present ones count as called."""
    _note_called_handlers(app)
    # The finalizer of a weak handler would keep the signal alive, and with it the app.
    app.on_after_configure.connect(_note_called_handlers, weak=False)


def _note_called_handlers(sender: Any, **_: object) -> None:
    signal = sender.on_after_configure
    signal.celeriac_called = [_note_called_handlers, *signal._live_receivers(sender)]


def _remaining_handlers(app: Any) -> list[Callable[..., object]]:
    signal = app.on_after_configure
    return [handler for handler in signal._live_receivers(app) if handler not in signal.celeriac_called]


def uncalled_configuration_handlers(app: Any) -> list[Callable[..., object]]:
    """Return the `on_after_configure` handlers that came too late, and do not handle `on_after_finalize` either."""
    finalizing = app.on_after_finalize._live_receivers(app)
    return [handler for handler in _remaining_handlers(app) if handler not in finalizing]


def call_later_configuration_handlers(app: Any) -> None:
    """Call the `on_after_configure` handlers that are connected from now on, for an app that was configured early.

    Celery would have loaded the configuration on first use. The handlers therefore run before the task modules are
    imported, or when the app is finalized.
    """

    def call_remaining_handlers(**_: object) -> None:
        if not signals.import_modules.disconnect(call_remaining_handlers, sender=app):
            return
        remaining = Signal(name="app.on_after_configure")
        for handler in _remaining_handlers(app):
            remaining.connect(handler, weak=False)
        _note_called_handlers(app)
        remaining.send(sender=app, source=app.conf)

    app.on_after_finalize.connect(call_remaining_handlers, weak=False)
    # It must precede autodiscovery, because Celery never calls the handlers that a discovered module connects.
    signals.import_modules.connect(call_remaining_handlers, sender=app)
    signals.import_modules.receivers.insert(0, signals.import_modules.receivers.pop())


def _names(conf: Any, name: str) -> list[str]:
    """Return the names of a setting, in the order in which Celery tries them."""
    return list(dict.fromkeys([*conf._to_keys(name), *(convert(name) for convert in conf._keys or ())]))


def _name_in_defaults(conf: Any, name: str) -> str:
    """Return the old name of a setting if the app uses old names, and otherwise the current one."""
    return next((other for other in (name, *_names(conf, name)) if other in conf.maps[-1]), name)


def _name_to_write(conf: Any, name: str) -> str:
    # The first name always takes effect, but it could hide the application's later assignments.
    usual = _name_in_defaults(conf, name)
    is_visible = _look_up(conf, name, [{**conf.changes, usual: _MARKER}, *conf.maps[1:]]) is _MARKER
    return usual if is_visible else _names(conf, name)[0]


def _look_up(conf: Any, name: str, layers: list[Any]) -> object:
    """Return what Celery would read if the app had these layers."""
    return _View(layers[0], layers[1:], conf._keys, conf.prefix).get(name, _MARKER)


class ChangeNotifyingDict(dict[str, Any]):
    """A dict that calls a function after items are set. Its copies and pickles are plain dicts."""

    def __init__(self, items: Any = (), on_change: Callable[[], None] = lambda: None) -> None:
        super().__init__(items)
        self._on_change = on_change

    def __setitem__(self, key: str, value: object) -> None:
        super().__setitem__(key, value)
        self._on_change()

    def update(self, *args: Any, **kwargs: Any) -> None:
        super().update(*args, **kwargs)
        self._on_change()

    def setdefault(self, key: str, default: Any = None) -> Any:
        if key not in self:
            self[key] = default
        return self[key]

    def __reduce__(self) -> tuple[type[dict[str, Any]], tuple[Mapping[str, Any]]]:
        return dict, (dict(self),)


class FastSettingReader:
    """A fast reader for the current value of one Celery setting.

    Celery's own lookup takes several microseconds, because it tries each alias in each mapping and raises an
    exception for every miss. That makes sending a group take 10% longer.
    """

    def __init__(self, app: Any, name: str) -> None:
        self._app = app
        self._name = name
        self._conf: Any = None
        self._names: list[str] = []

    def __call__(self) -> Any:
        conf = self._app.conf
        if conf is not self._conf:
            self._names = _names(conf.finalize(), self._name)
            self._conf = conf
        for layer in conf.maps:
            for name in self._names:
                if name in layer:
                    return layer[name]
        return getattr(conf, self._name)
