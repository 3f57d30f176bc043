"""Copies of a plan and of its app that use another broker."""

from celery import Celery
from msgspec.structs import replace

from celeriac.app.setup.settings import broker_transport_options_from_plan
from celeriac.backends.chords import ChordBackend
from celeriac.internals.configuration import write_settings
from celeriac.plan import Plan
from celeriac.plan.brokers import make_sqlite_url_absolute, scheme_of
from celeriac.runtime import runtime_of

#: The settings that apply only to the kind of broker for which they were written.
_CONNECTION_SETTINGS = ("broker_use_ssl", "broker_login_method", "broker_failover_strategy")


def copy_plan_with_single_broker(plan: Plan, url: str) -> Plan:
    """Return a copy of the plan whose only broker is `url`."""
    return replace(plan.with_broker(url, "selected by a command"), brokers=())


def create_app_for_other_broker(app: Celery, plan: Plan) -> Celery:
    """Return an app that connects to another broker, using the connection options that `app` sets in code.

    The new app has no tasks, and it does not become the current app.
    """
    conf = app.conf
    settings: dict[str, object] = {"accept_content": conf.accept_content}
    runtime = runtime_of(app)
    own_plan = runtime.plan
    from_plan = broker_transport_options_from_plan(own_plan)
    if options := {
        name: value for name, value in conf.broker_transport_options.items() if name not in from_plan
    }:
        settings["broker_transport_options"] = options
    if scheme_of(own_plan.broker) == scheme_of(plan.broker):
        settings |= {name: conf[name] for name in _CONNECTION_SETTINGS if conf[name]}
    assert runtime.install is not None
    # The plan is not validated again, because it may have URLs of the app's that a plan file could not have.
    return runtime.install(create_app_pinned_to_broker(plan, settings), plan)


def count_unfinished_chords(app: Celery) -> int:
    """Return the number of chords whose header results the app's result backend is still collecting."""
    return len(app.backend.chords.list_open_chords()) if isinstance(app.backend, ChordBackend) else 0


def create_app_pinned_to_broker(plan: Plan, settings: dict[str, object]) -> Celery:
    """Return a plain Celery app that uses the plan's broker, whatever the environment says."""
    url = make_sqlite_url_absolute(plan.broker, plan.folder)
    app = Celery(plan.name, set_as_current=False, fixups=[])
    # CELERY_BROKER_URL overrides `broker_url`, but not the read and write URLs.
    write_settings(app.conf, **settings, broker_read_url=url, broker_write_url=url)
    return app
