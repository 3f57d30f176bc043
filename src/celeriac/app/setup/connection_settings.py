"""The Celery settings that follow from an app's broker.

Celery allows connection settings to be assigned at any time before they are used, so these are derived again whenever
application code changes one.
"""

from copy import copy
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any

from celery import Celery
from celery.app.utils import Settings
from kombu.connection import Connection as KombuConnection

from celeriac.app.setup.settings import (
    broker_dependent_settings,
    broker_transport_options_from_plan,
)
from celeriac.errors import PlanError
from celeriac.internals.celery import (
    clear_cached_pool_and_backend,
    has_used_broker,
)
from celeriac.internals.configuration import (
    ChangeNotifyingDict,
    call_on_setting_change,
    is_set,
    remove_assignment,
    write_settings,
)
from celeriac.lazy_names import loaded_names
from celeriac.plan import Plan
from celeriac.plan.app_urls import AppUrls, apply_app_urls
from celeriac.plan.brokers import capabilities_of, make_sqlite_url_absolute
from celeriac.plan.check import check_tls_settings_of_app
from celeriac.plan.effective import register_celery_settings_source
from celeriac.plan.report import raise_errors
from celeriac.runtime import attach_runtime, runtime_of
from celeriac.transports.connection import Connection
from celeriac.transports.location import to_kombu_url_and_transport
from celeriac.transports.settings import CONNECTION_SETTINGS
lazy from celeriac.app.setup.broker_selection import (
    discard_fallback_broker_selection,
    select_reachable_broker_or_first_listed,
)

__dir__ = loaded_names(globals())

_URLS = ("broker_url", "broker_read_url", "result_backend")
_WATCHED = (*_URLS, *CONNECTION_SETTINGS, "redis_backend_use_ssl")


def planned_transport_options(conf: Settings, plan: Plan) -> dict[str, object]:
    """Return the transport options that a plan supplies to an app whose broker and transport are set."""
    url = conf.broker_url or ""
    resolved = to_kombu_url_and_transport(url)
    # The app or its plan may name another transport for that broker, such as kombu's own.
    is_ours = conf.broker_transport == resolved.transport if resolved else capabilities_of(url).is_ours
    defaults = broker_transport_options_from_plan(plan) if is_ours else {}
    return {**defaults, **plan.celery.get("broker_transport_options", {})}


@dataclass(frozen=True)
class _RefusedConnection:
    """Stands in for an app's connection class while it lacks the TLS settings on which its plan relies."""

    connection_class: Any
    errors: list[PlanError]

    def __call__(self, *_args: object, **_kwargs: object) -> None:
        raise_errors(self.errors)


class BrokerSettingsDeriver:
    """Selects an app's broker and transport, and completes its transport options.

    Args:
        app: The Celery app.
        declared: The app's plan, before a broker is selected.

    Attributes:
        plan: The plan with its selected broker, or with the broker and result backend that the app sets itself.
    """

    def __init__(self, app: Celery, declared: Plan) -> None:
        self._app, self._declared, self.plan = app, declared, declared
        self._selects_broker = bool(declared.brokers) and not is_set(app.conf, "broker_url")
        self._derived_transport: str | None = None
        self._derived_options: dict[str, object] = {}
        self._applied: list[object] | None = None
        self._options = ChangeNotifyingDict({}, self._rederive_settings_on_change)
        if self._selects_broker:
            # `config_from_object` replaces the settings with which the broker was selected.
            if runtime_of(app).plan is not declared and not has_used_broker(app):
                discard_fallback_broker_selection(declared)
                clear_cached_pool_and_backend(app)
            self._select_broker()
        self._follow_app_urls(self.plan)

    def derive_settings_and_watch_for_changes(self) -> None:
        """Set the transport and its options now, and again whenever a connection setting changes."""
        self._set_broker_transport_and_options()
        call_on_setting_change(self._app.conf, self._rederive_settings_on_change)

    def _select_broker(self) -> None:
        self._attach_plan(select_reachable_broker_or_first_listed(self._declared, self._app.conf))

    def _attach_plan(self, plan: Plan) -> None:
        app, self.plan = self._app, plan
        attach_runtime(app, replace(runtime_of(app), plan=plan, flow=None))

    def _follow_app_urls(self, before: Plan) -> None:
        """Make the runtime use the broker and the result backend that the app sets itself."""
        conf = self._app.conf
        followed = apply_app_urls(before, AppUrls.from_settings(conf))
        if followed is before:
            return
        self._attach_plan(followed)
        register_celery_settings_source(followed, self._app, attrgetter("conf"))
        if conf.result_backend == before.results != followed.results:
            write_settings(conf, result_backend=make_sqlite_url_absolute(followed.results, followed.folder))

    def _snapshot_connection_settings(self) -> list[object]:
        values = (self._app.conf.get(name) for name in _WATCHED)
        return [copy(value) if isinstance(value, dict) else value for value in values]

    def _rederive_settings_on_change(self) -> None:
        applied, current = self._applied, self._snapshot_connection_settings()
        if applied is None or applied == current:
            return
        self._applied = None  # Ignore this method's own assignments.
        try:
            self._remove_derived_transport_settings()
            self._reselect_broker_after_fallback()
            if applied[: len(_URLS)] != current[: len(_URLS)]:
                self._follow_app_urls(runtime_of(self._app).plan)
        finally:
            self._set_broker_transport_and_options()

    def _remove_derived_transport_settings(self) -> None:
        conf = self._app.conf
        if self._derived_transport is not None and conf.broker_transport == self._derived_transport:
            remove_assignment(conf, "broker_transport")
        options = dict(conf.broker_transport_options or {})
        derived = self._derived_options.items()
        own = {name: value for name, value in options.items() if (name, value) not in derived}
        write_settings(conf, broker_transport_options=own)

    def _reselect_broker_after_fallback(self) -> None:
        """Select the broker again, because the changed settings may make a preferred broker reachable."""
        app, before = self._app, broker_dependent_settings(self.plan)
        if not self._selects_broker or app.conf.broker_url != before["broker_url"] or has_used_broker(app):
            return
        if self.plan.because is None or discard_fallback_broker_selection(self._declared):
            self._select_broker()
            for name, value in broker_dependent_settings(self.plan).items():
                if app.conf.get(name) == before[name]:
                    write_settings(app.conf, **{name: value})
            clear_cached_pool_and_backend(app)

    def _set_connection_class(self, *, uses_celeriac_transport: bool) -> None:
        amqp = self._app.amqp
        if isinstance(amqp.Connection, _RefusedConnection):
            amqp.Connection = amqp.Connection.connection_class
        if uses_celeriac_transport and amqp.Connection is KombuConnection:
            amqp.Connection = Connection
        # The app may still assign its TLS settings, so only a connection without them is refused.
        problems = check_tls_settings_of_app(self.plan, self._app.conf)
        if errors := [problem for problem in problems if problem.severity == "error"]:
            amqp.Connection = _RefusedConnection(amqp.Connection, errors)

    def _set_broker_transport_and_options(self) -> None:
        conf = self._app.conf
        if isinstance(conf.broker_url, list | tuple):
            write_settings(conf, broker_url=";".join(conf.broker_url))
        resolved = to_kombu_url_and_transport(conf.broker_url or "")
        self._derived_transport = None
        if resolved is not None and not is_set(conf, "broker_transport"):
            self._derived_transport = resolved.transport
            write_settings(conf, broker_transport=resolved.transport)
        uses_celeriac_transport = resolved is not None and conf.broker_transport == resolved.transport
        self._set_connection_class(uses_celeriac_transport=uses_celeriac_transport)
        planned, own = planned_transport_options(conf, self.plan), dict(conf.broker_transport_options or {})
        self._derived_options = {name: value for name, value in planned.items() if name not in own}
        # The application may hold a reference to this dict.
        self._options.clear()
        self._options.update(planned | own)
        write_settings(conf, broker_transport_options=self._options)
        self._applied = self._snapshot_connection_settings()
