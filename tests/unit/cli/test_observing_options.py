"""`--broker` and CELERY_BROKER_URL give a command an in-memory plan."""

from pathlib import Path

import click
import pytest
from celery import Celery
from kombu.serialization import dumps

from celeriac import adopt
from celeriac.cli.context import Project, pass_observing_project, pass_project
from celeriac.errors import CommandError
from celeriac.plan import Plan
from celeriac.schedule.reading import read_enabled_schedules

URL = "redis://:s3cret-word@127.0.0.1:1/0"


@click.command()
@pass_observing_project
def observing_command(project: Project) -> Plan:
    return project.plan


@click.command()
@pass_project
def ordinary_command(project: Project) -> Plan:
    return project.plan


def plan_for(*arguments: str, command: click.Command = observing_command) -> Plan:
    return command.main(list(arguments), standalone_mode=False)


@pytest.fixture(autouse=True)
def empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    for name in ("CELERY_BROKER_URL", "CELERY_RESULT_BACKEND"):
        monkeypatch.delenv(name, raising=False)


def test_observing_plan_keeps_its_state_off_the_broker(tmp_path):
    plan = plan_for("--broker", URL)

    assert (plan.observing, plan.broker, plan.queues, plan.results) == (True, URL, {}, "disabled://")
    assert plan.state.startswith("sqlite:") and plan.coordination.startswith("sqlite:")
    assert plan.folder.is_relative_to(tmp_path / "state")


def test_each_broker_and_key_prefix_has_its_own_history():
    folder = plan_for("--broker", URL).folder

    assert plan_for("--broker", URL.replace("s3cret", "rotated")).folder == folder
    assert plan_for("--broker", URL.replace("/0", "/1")).folder != folder
    assert plan_for("--broker", URL, "--broker-option", "global_keyprefix=a:").folder != folder


def test_variable_is_used_only_without_a_plan(tmp_path, monkeypatch):
    monkeypatch.setenv("CELERY_BROKER_URL", URL)
    assert plan_for().observing
    with pytest.raises(CommandError, match="UP-013"):
        plan_for(command=ordinary_command)

    (tmp_path / "celeriac.toml").write_text("[celeriac]\n")
    assert not plan_for().observing
    assert plan_for("--broker", URL).observing


def test_option_takes_precedence_over_the_variable_in_the_app(monkeypatch):
    monkeypatch.setenv("CELERY_BROKER_URL", "redis://127.0.0.1:2/0")
    monkeypatch.setattr("celery._state.default_app", None)
    project = Project()
    project.can_observe, project.broker_url = True, URL

    assert project.app().conf.broker_url == URL


def test_transport_options_are_parsed():
    options = ("sep=:", "global_keyprefix=1", "priority_steps=[0, 5]")
    plan = plan_for("--broker", URL, *(f"--broker-option={option}" for option in options))

    assert plan.celery["broker_transport_options"] == {
        "sep": ":",
        "global_keyprefix": "1",
        "priority_steps": [0, 5],
    }


@pytest.mark.parametrize(
    ("arguments", "location"),
    [
        (["--broker", "redsi://:s3cret-word@127.0.0.1"], "--broker"),
        (["--broker", "redis://:s3cret-word@127.0.0.1:port/0"], "--broker"),
        (["--broker", ""], "--broker"),
        (["--broker", URL, "--broker-option", "s3cret-word"], "--broker-option"),
        (["--broker-option", "sep=:"], None),
    ],
)
def test_invalid_options_are_refused_without_revealing_secrets(arguments, location):
    with pytest.raises(CommandError) as caught:
        plan_for(*arguments)

    assert caught.value.at == location
    assert "s3cret" not in str(caught.value)


def test_observing_adds_no_schedule():
    app = adopt(Celery(set_as_current=False), plan_for("--broker", URL))

    assert read_enabled_schedules(app) == []


def test_control_commands_use_the_configured_content_type(monkeypatch):
    monkeypatch.setenv("CELERIAC_CONTENT_TYPE", "application/x-shop-json")
    app = adopt(Celery(set_as_current=False), plan_for("--broker", URL))

    assert dumps({"method": "ping"}, app.control.mailbox.serializer)[0] == "application/x-shop-json"
    assert "application/x-shop-json" in app.control.mailbox.accept
