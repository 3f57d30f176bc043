"""A plan takes effect however the app is configured."""

import ast
import pickle
from pathlib import Path
from types import MappingProxyType, SimpleNamespace

import pytest
from celery import Celery
from celery.app.amqp import AMQP
from celery.app.defaults import _TO_OLD_KEY, SETTING_KEYS
from kombu import Queue

import celeriac
from celeriac.app.checks.verification import (
    find_lost_settings,
    find_overridden_settings,
    find_unapplied_settings,
)
from celeriac.errors import AppError
from celeriac.internals.configuration import FastSettingReader, is_set, write_settings
from celeriac.plan import read_plan

PLAN = """
[celeriac]
broker = "redis://localhost:1/0"
imports = ["json"]
[queues.default]
[queues.mail]
[queues.reports]
[pools.all]
queues = ["default", "mail", "reports"]
[tasks."shop.report"]
queue = "reports"
[schedules.planned]
task = "shop.report"
every = "1m"
[celery]
worker_max_tasks_per_child = 7
"""
OWN_SCHEDULE = {"task": "shop.mail", "schedule": 5}
STYLES = ["assigned", "object", "namespace", "assigned_in_namespace", "old_names", "old_assigned"]


def spelled(style, name):
    if "namespace" in style:
        return f"CELERY_{name.upper()}"
    return _TO_OLD_KEY[name] if style.startswith("old") else name


def configured(style, amqp=None, **settings):
    app = Celery("shop", set_as_current=False, amqp=amqp, fixups=[])
    settings = {"task_ignore_result": True, "task_always_eager": False, **settings}
    values = {spelled(style, name): value for name, value in settings.items()}
    source = {} if "assigned" in style else values
    if style not in ("assigned", "old_assigned"):
        app.config_from_object(
            SimpleNamespace(**source), namespace="CELERY" if "namespace" in style else None
        )
    if "assigned" in style:
        app.conf.update(values)
    return app


def queue_of(app, name):
    return app.amqp.router.route({}, name)["queue"].name


@pytest.fixture
def plan(tmp_path):
    (tmp_path / "celeriac.toml").write_text(PLAN)
    return read_plan(tmp_path / "celeriac.toml")


@pytest.mark.parametrize("style", STYLES)
def test_plan_adds_to_the_settings_of_the_app(plan, style):
    routes, schedule = {}, {}
    app = configured(
        style,
        task_routes=routes,
        beat_schedule=schedule,
        include=("string",),
        task_acks_late=False,
        broker_transport_options={"visibility_timeout": 5},
    )
    conf = celeriac.adopt(app, plan).conf
    # Plugins register themselves like this, through the app or through Django's settings.
    conf.task_routes.update({"shop.mail": {"queue": "mail"}})
    schedule["own"] = OWN_SCHEDULE
    assert conf.task_routes is routes
    assert (queue_of(app, "shop.mail"), queue_of(app, "shop.report")) == ("mail", "reports")
    assert set(conf.beat_schedule) == {"own", "planned"}
    assert conf.include == ("string", "json")
    assert conf.broker_transport_options.keys() >= {"visibility_timeout", "letters_queue"}
    assert (conf.task_acks_late, conf.worker_max_tasks_per_child) == (False, 7)
    assert find_unapplied_settings(app) == []


def test_urls_follow_a_configuration_object_that_a_test_overrides(plan):
    site = SimpleNamespace(CELERY_BROKER_URL=plan.broker, CELERY_RESULT_BACKEND=plan.results)
    app = Celery("shop", set_as_current=False, fixups=[])
    app.config_from_object(site, namespace="CELERY")
    celeriac.adopt(app, plan)
    site.CELERY_BROKER_URL = site.CELERY_RESULT_BACKEND = other = "redis://localhost:1/9"
    assert (app.conf.broker_url, app.conf.result_backend) == (other, other)


@pytest.mark.filterwarnings("ignore::celery.exceptions.CPendingDeprecationWarning")
@pytest.mark.parametrize("style", STYLES)
def test_every_setting_can_be_written_and_read(style):
    names = sorted(SETTING_KEYS - {"deprecated_settings"})
    app = configured(style, **dict.fromkeys(names, "own"))
    assert [name for name in names if not is_set(app.conf, name)] == []
    write_settings(app.conf, **{name: name for name in names})
    assert [app.conf[name] for name in names] == names
    assert [FastSettingReader(app, name)() for name in names] == names


@pytest.mark.parametrize("style", STYLES)
def test_defaults_do_not_hide_later_assignments(plan, style):
    app = celeriac.adopt(configured(style), plan)
    assert app.conf.task_acks_late and not is_set(app.conf, "task_track_started")
    for name, value in (spelled(style, "task_acks_late"), False), ("worker_prefetch_multiplier", 9):
        app.conf[name] = value
    assert (app.conf.task_acks_late, app.conf.worker_prefetch_multiplier) == (False, 9)


@pytest.mark.parametrize("style", STYLES)
def test_options_added_to_a_default_are_kept(tmp_path, style):
    (tmp_path / "celeriac.toml").write_text(PLAN + 'broker_transport_options = { sep = ":" }')
    app = configured(style)
    app.conf.broker_transport_options["global_keyprefix"] = "shop:"
    options = celeriac.adopt(app, tmp_path / "celeriac.toml").conf.broker_transport_options
    assert (options["global_keyprefix"], options["sep"]) == ("shop:", ":")


@pytest.mark.parametrize("has_plan", [False, True], ids=["stock", "adopted"])
@pytest.mark.parametrize("first_use", ["worker", "sender", "reconfigured"])
def test_configuration_handlers_run_as_on_stock_celery(plan, has_plan, first_use):
    app, calls = Celery("shop", set_as_current=False, fixups=[]), []

    def connect(name):
        def add_schedule(sender, source, **_):
            calls.append(name)
            sender.add_periodic_task(5, sender.signature("shop.mail"), name=name)

        app.on_after_configure.connect(add_schedule, weak=False)

    app.autodiscover_tasks(lambda: connect("in a task module") or [])
    connect("before")
    if has_plan:
        celeriac.adopt(app, plan)
    connect("after")
    if first_use == "reconfigured":
        app.config_from_object({"task_ignore_result": True})
    app.conf.finalize()
    if first_use == "worker":
        app.loader.import_default_modules()
    app.finalize()
    assert app.conf.beat_schedule.keys() - {"planned"} == {"before", "after"}
    assert calls.count("after") == 1


def test_fast_reader_agrees_with_celery_about_a_hidden_assignment():
    app = configured("namespace", task_default_queue="namespaced")
    app.conf.finalize().task_default_queue = "assigned"
    assert FastSettingReader(app, "task_default_queue")() == app.conf.task_default_queue


class OwnAMQP(AMQP):
    pass


@pytest.mark.parametrize("amqp", [None, OwnAMQP])
def test_routes_of_the_plan_survive_new_task_routes(plan, amqp):
    app = celeriac.adopt(configured("object", amqp), plan)
    assert queue_of(app, "shop.report") == "reports"
    app.conf.update(task_routes={"shop.mail": "mail"})
    assert (queue_of(app, "shop.mail"), queue_of(app, "shop.report")) == ("mail", "reports")


def test_unpickled_app_has_the_routes_of_the_plan(plan):
    app = celeriac.create_app(plan)
    assert queue_of(pickle.loads(pickle.dumps(app)), "shop.report") == "reports"


def test_read_only_schedule_is_copied(plan):
    app = celeriac.adopt(configured("namespace", beat_schedule=MappingProxyType({"own": OWN_SCHEDULE})), plan)
    assert set(app.conf.beat_schedule) == {"own", "planned"}


@pytest.mark.parametrize(
    ("setting", "value", "lost"), [("beat_schedule", {}, "planned"), ("include", [], "json")]
)
def test_worker_refuses_an_app_that_replaced_a_setting(plan, setting, value, lost):
    app = celeriac.adopt(configured("object"), plan)
    app.conf.finalize()[setting] = value
    with pytest.raises(AppError, match=f"APP-155 the {setting} .* {lost}"):
        app.WorkController(pool="solo")


def test_failure_while_applying_the_plan_is_noticed(plan, monkeypatch):
    app = celeriac.adopt(configured("namespace"), plan)
    app.conf.finalize()
    monkeypatch.setattr("celeriac.app.setup.factory.planned_settings", lambda _: 1 / 0)
    app.config_from_object({})
    assert any("task_acks_late" in error.message for error in find_lost_settings(app))


def test_values_that_the_app_overrides_are_reported(plan):
    app = configured(
        "namespace",
        worker_max_tasks_per_child=1,
        beat_schedule={"planned": OWN_SCHEDULE},
        task_routes={"shop.*": "mail"},
    )

    @celeriac.adopt(app, plan).task(name="shop.report", shared=False)
    def report():
        pass

    settings, schedules, routes = (warning.message for warning in find_overridden_settings(app))
    assert "worker_max_tasks_per_child" in settings and "planned" in schedules
    assert 'shop.report ("mail" instead of "reports")' in routes
    assert find_lost_settings(app) == []


def test_queues_that_the_app_cannot_use_are_reported(plan):
    app = celeriac.adopt(configured("namespace", task_queues=[Queue("default"), Queue("mail")]), plan)
    (error,) = find_unapplied_settings(app)
    assert (error.code, error.severity) == ("PLAN-342", "error") and "queues reports." in error.message


def test_result_settings_of_newer_versions_are_accepted(plan):
    assert celeriac.create_app(plan, result_failure_expires=5).conf.result_failure_expires == 5


def is_conf(node):
    return getattr(node, "attr", None) == "conf" or getattr(node, "id", None) == "conf"


def bypasses_the_module(node):
    """Return whether the node changes an app's settings, or depends on how Celery stores them."""
    if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
        return is_conf(node.value)
    if isinstance(node, ast.Attribute):
        methods = ("update", "setdefault", "pop", "clear", "add_defaults", "maps", "changes", "defaults")
        return node.attr in ("value_set_for", "without_defaults") or (
            node.attr in methods and is_conf(node.value)
        )
    return (
        isinstance(node, ast.Call) and getattr(node.func, "id", None) == "setattr" and is_conf(node.args[0])
    )


def test_only_one_module_changes_or_inspects_settings():
    source = Path(celeriac.__file__).parent
    found = {
        path.relative_to(source).as_posix()
        for path in source.rglob("*.py")
        if "conf" in (text := path.read_text()) and any(map(bypasses_the_module, ast.walk(ast.parse(text))))
    }
    assert found == {"internals/configuration.py"}
