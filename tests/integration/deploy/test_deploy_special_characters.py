"""Quotes, braces and dollar signs in a plan survive unchanged in every rendered file."""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from ruamel.yaml import YAML

from celeriac.deploy.targets import TARGETS, read_plan_with_variable_defaults, render
from celeriac.errors import DeployError, PlanError
from celeriac.plan import Alerts, Plan
from support.programs import FRUGAL_GO, needed

ODD = (
    'a"b',
    "{{ .Values }}",
    "{{$labels}}",
    "${HOME}",
    "$(id)",
    "`id`",
    "%n",
    "a: b",
    " #a",
    "'",
    "\\",
    "- a",
    "no",
)
#: what a file has a use for, more often than any other letter
SPECIAL = "'\"\\$`{}%#:;&|<>*?[]()!,=@~- aé0\u2713"
TEXTS = st.text(SPECIAL, min_size=1, max_size=20) | st.sampled_from(ODD)
SEEDED = settings(
    derandomize=True,
    deadline=None,
    database=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
PLAN = """\
[celeriac]
name = "shop"
broker = "redis://localhost/0"
state = {state}
[queues.a]
max_wait = "1m"
[pools.web]
queues = ["a"]
[metrics]
[sentry]
environment = {variable}
[alerts.labels]
team = {team}
"""


def planned(folder: Path, text: str) -> Plan:
    """A plan with the text wherever a plan takes any: a label, a database's name, a variable's default."""
    default = text.replace("}", "").replace("$", "")
    file = folder / "celeriac.toml"
    file.write_text(
        PLAN.format(
            state=json.dumps(
                "postgresql://localhost/" + text.replace("?", "").replace("#", "").replace("${", "")
            ),
            variable=json.dumps(f"${{NAME:-{default}}}"),
            team=json.dumps(text.replace("${", "$${"), ensure_ascii=False),
        )
    )
    return read_plan_with_variable_defaults(file)


def read(text: str, version: str) -> list[Any]:
    reader = YAML(typ="safe", pure=True)
    reader.version = version
    return list(reader.load_all(text))


@pytest.mark.full
@settings(SEEDED, max_examples=8)
@given(text=TEXTS)
def test_every_rendered_file_can_be_parsed(text: str, tmp_path: Path) -> None:
    plan = planned(tmp_path, text)
    for target in ("compose", "kubernetes"):
        for path, written in render(plan, target).items():
            if path in ("compose.yaml", "base/shared.yaml"):
                assert read(written, "1.1") == read(written, "1.2"), path
            if path == "base/shared.yaml":
                [kept] = [it for it in read(written, "1.2") if it["kind"] == "ConfigMap"]
                assert kept["data"]["celeriac.toml"] == (tmp_path / "celeriac.toml").read_text()
    [compose] = read(render(plan, "compose")["compose.yaml"], "1.2")
    database = plan.state.removeprefix("postgresql://localhost/")
    # Compose gives $ for $$, and takes every other one for a variable.
    told = compose["services"]["postgres"]["environment"]["POSTGRES_DB"]
    assert "$" not in told.replace("$$", "")
    if database and "%" not in database:
        assert told.replace("$$", "$") == database


@pytest.mark.full
@settings(SEEDED, max_examples=60)
@given(text=TEXTS)
def test_a_shell_reads_the_defaults_of_the_example_environment(text: str, tmp_path: Path) -> None:
    plan = planned(tmp_path, text)
    [variable] = [it for it in plan.variables if it.name == "NAME"]
    lines = render(plan, "env")[".env.example"].splitlines()
    [line] = [line for line in lines if line.lstrip("#").startswith("NAME=")]
    (tmp_path / ".env").write_text(line.lstrip("#") + "\n")
    shown = subprocess.run(
        ["sh", "-c", '. ./.env; printf %s "$NAME"'], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert (shown.stdout, shown.stderr) == (variable.default, "")


@pytest.mark.timeout(900)
@pytest.mark.full
def test_promtool_takes_rules_and_their_tests_with_any_label(tmp_path: Path) -> None:
    plan = planned(tmp_path, "a")
    labels = {f"l{at}": text for at, text in enumerate((*ODD, SPECIAL, SPECIAL[::-1]))}
    plan = msgspec.structs.replace(plan, alerts=Alerts(labels=labels))
    for path, written in render(plan, "prometheus").items():
        (tmp_path / path).write_text(written)
    for asked in (["check", "rules", "rules.yaml"], ["test", "rules", "rules-test.yaml"]):
        done = subprocess.run(
            [needed("promtool"), *asked],
            cwd=tmp_path,
            env=os.environ | FRUGAL_GO,
            capture_output=True,
            text=True,
            timeout=420,
            check=False,
        )
        assert done.returncode == 0, f"{done.stdout}{done.stderr}"


@pytest.mark.parametrize("target", TARGETS)
def test_environment_name_that_is_unsafe_in_file_names_is_rejected(target: str, tmp_path: Path) -> None:
    plan = planned(tmp_path, "a")
    for name in ("../../etc", 'a"b', "a b", "a\nExecStart=/bin/sh"):
        (tmp_path / "celeriac.toml").write_text(
            PLAN.format(state='""', variable='""', team='"a"')
            + f"[environments.{json.dumps(name)}.metrics]\n"
        )
        plan = read_plan_with_variable_defaults(tmp_path / "celeriac.toml")
        with pytest.raises((DeployError, PlanError), match="cannot be used in file names and systemd units"):
            render(plan, target)


@pytest.mark.parametrize("target", ["compose", "dockerfile", "kubernetes"])
def test_log_directory_that_cannot_be_mounted_is_rejected(target: str, tmp_path: Path) -> None:
    planned(tmp_path, "a")
    with (tmp_path / "celeriac.toml").open("a") as file:
        file.write('[logs.files.all]\npath = "logs; id/a.log"\n')
    with pytest.raises(DeployError, match="not a valid directory name"):
        render(read_plan_with_variable_defaults(tmp_path / "celeriac.toml"), target)
