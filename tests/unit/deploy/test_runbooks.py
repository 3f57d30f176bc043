"""Every alert has its runbook, every runbook its alert, and the commands in them exist."""

import re
import shlex
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import click
import pytest

from celeriac.cli.main import cli
from celeriac.deploy.prometheus import rule_groups
from celeriac.deploy.prometheus.rules import AlertRule
from celeriac.plan import Metrics, Plan, Pool, Queue, Schedule
from celeriac.plan.tables.observing import Alerts
from celeriac.plan.tables.queues import WhenFull
from celeriac.units import format_duration

DOCS = Path(__file__).resolve().parents[3] / "docs"
PAGE = DOCS / "runbooks.md"
SECOND = timedelta(seconds=1)
#: with everything an alert can be made of
PLAN = Plan(
    queues={"a": Queue(max_wait=SECOND, max_length=10)},
    pools={"p": Pool(queues=("a",), replicas=2)},
    schedules={"s": Schedule(task="t", every=SECOND)},
    metrics=Metrics(),
    alerts=Alerts(notify=()),
)


def commands(text: str) -> Iterator[str]:
    for line in text.splitlines():
        if line.startswith("    celeriac "):
            yield line.strip()
        else:
            yield from re.findall(r"`(celeriac [^`]+)`", line)


ALERTS = [alert for group in rule_groups(PLAN) for alert in group.alerts]


def test_every_alert_has_its_runbook_with_its_severity_and_wait():
    found = re.findall(r"^## (\w+)\n\n\*(\w+), (?:after )?([\w ]+)", PAGE.read_text(), re.MULTILINE)
    assert sorted(found) == sorted(
        (alert.full_name, alert.severity, format_duration(alert.wait) if alert.wait else "at once")
        for alert in ALERTS
    )


@pytest.mark.parametrize("alert", ALERTS, ids=lambda alert: alert.name)
def test_runbook_url_leads_to_its_section_in_current_and_released_formats(alert: AlertRule):
    assert alert.runbook_url("docs/runbooks.md") == f"docs/runbooks.md#{alert.full_name.lower()}"
    redirect = f"{alert.runbook_url('docs/runbooks')}: docs/runbooks.md#{alert.full_name.lower()}\n"
    assert redirect in (DOCS.parent / "mkdocs.yml").read_text()


@pytest.mark.parametrize("page", [PAGE, DOCS / "how-to" / "alerts.md"], ids=lambda page: page.stem)
def test_every_command_of_a_page_exists_with_its_options(page: Path):
    found = list(commands(page.read_text()))
    assert found
    for line in found:
        _, *words = shlex.split(line, comments=True)
        command: click.Command = cli
        # A group, like `runs`, may be a command of its own too.
        while isinstance(command, click.Group) and words and not words[0].startswith("-"):
            known = command.get_command(click.Context(command), words[0])
            assert known is not None, line
            command, words = known, words[1:]
        options = {name for param in command.params for name in param.opts}
        assert {word for word in words if word.startswith("-")} <= options, line


@pytest.mark.parametrize(
    ("when_full", "then"), [("block", "wait"), ("reject", "get an error"), ("spool", "spool their tasks")]
)
def test_full_queue_alert_describes_the_effect_on_senders(when_full: WhenFull, then: str) -> None:
    plan = Plan(queues={"a": Queue(max_length=10, when_full=when_full)}, metrics=Metrics())
    (full,) = (alert for group in rule_groups(plan) for alert in group.alerts if alert.name == "QueueFull")
    assert f"senders {then}" in full.description
