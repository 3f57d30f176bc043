"""The root command: quick help, lazy commands, and errors worded once."""

import os
import subprocess
import sys

import click
import pytest

from celeriac.cli import main
from celeriac.cli.context import Project
from celeriac.connections.redis import open_redis
from celeriac.errors import (
    CANNOT_START,
    AlreadyRunning,
    BrokerError,
    CommandError,
    CoordinationError,
    PlanError,
    RecordsError,
)


def test_help_imports_neither_celery_nor_the_plan():
    code = (
        "import sys\nfrom celeriac.cli.main import run\nrun(['--help'])\n"
        "print(sorted({'celery.app', 'msgspec', 'rich', 'sqlalchemy'} & set(sys.modules)), file=sys.stderr)"
    )
    ended = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True)
    assert ended.stderr.strip() == "[]"


def test_the_supervisor_imports_nothing_of_celery():
    code = (
        "import sys\nimport celeriac.supervise.supervisor\n"
        "print(*{'celery.app', 'sqlalchemy', 'rich'} & set(sys.modules))"
    )
    ended = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True)
    assert ended.stdout.strip() == ""


@pytest.mark.parametrize("name", main.COMMANDS)
def test_every_listed_command_loads_and_has_help(name):
    assert main.cli.get_command(click.Context(main.cli), name).help


def test_help_groups_commands_with_one_line_each():
    text = main.cli.get_help(click.Context(main.cli, terminal_width=78))
    for title, group in main.COMMAND_GROUPS.items():
        lines = text.partition(f"\n{title}:\n")[2].partition("\n\n")[0].splitlines()
        assert [tuple(line.split(maxsplit=1)) for line in lines] == list(group.items())


def test_misspelled_command_gets_a_suggestion(capsys):
    assert main.run(["qeueus"]) == 2
    assert "Did you mean queues?" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (PlanError("PLAN-000", "x"), 2),
        (CommandError("UP-000", "x"), 2),
        (AlreadyRunning("UP-000", "x"), 3),
        (BrokerError("BROKER-000", "x"), 1),
    ],
)
def test_exit_code_depends_on_the_error_class(error, code):
    assert main.exit_code_for_error(error) == code


def test_missing_plan_and_app_is_an_error_with_a_fix(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main.run(["plan"]) == 2
    assert "celeriac.toml" in capsys.readouterr().err


def test_a_broken_plan_gives_all_problems_and_no_traceback(tmp_path, monkeypatch, capsys):
    (tmp_path / "celeriac.toml").write_text('[queues.a]\nmax_wiat = "1s"\n[pools.web]\nqueues = ["b"]\n')
    monkeypatch.chdir(tmp_path)
    assert main.run(["status"]) == 2
    said = capsys.readouterr().err
    assert "max_wiat" in said
    assert '"b"' in said
    assert "Traceback" not in said


def test_plan_option_works_before_and_after_the_command(tmp_path, monkeypatch, capsys):
    plan = tmp_path / "plans" / "mine.toml"
    plan.parent.mkdir()
    plan.write_text('[celeriac]\nname = "mine"\n[queues.default]\n[pools.web]\nqueues = ["default"]\n')
    monkeypatch.chdir(tmp_path)
    assert main.run(["--plan", str(plan), "plan"]) == 0
    assert main.run(["plan", "--plan", str(plan)]) == 0
    assert capsys.readouterr().out.count("mine: ") == 2


def test_env_option_applies_the_environment_overrides(tmp_path, monkeypatch, capsys):
    (tmp_path / "celeriac.toml").write_text(
        '[celeriac]\nname = "base"\n[queues.default]\n[pools.web]\nqueues = ["default"]\n'
        "[environments.staging.pools.web]\nreplicas = 3\n"
    )
    monkeypatch.chdir(tmp_path)
    assert main.run(["plan"]) == 0
    assert "web-3" not in capsys.readouterr().out
    assert main.run(["plan", "--env", "staging"]) == 0
    assert "web-3" in capsys.readouterr().out
    monkeypatch.setenv("CELERIAC_ENV", "staging")
    assert main.run(["plan"]) == 0
    assert "web-3" in capsys.readouterr().out


@pytest.mark.full
def test_app_that_reads_the_plan_itself_follows_the_plan_and_env_options(project):
    shop = project(plan='[celeriac]\nbroker = "sqlite:///nearest.db"\n', tasks="")
    shop.write("own_app.py", "import celeriac\napp = celeriac.create_app()\n")
    shop.write(
        "other.toml",
        '[celeriac]\napp = "own_app:app"\nbroker = "sqlite:///base.db"\n'
        '[environments.staging.celeriac]\nbroker = "sqlite:///staging.db"\n',
    )
    done = shop.celeriac("--plan", "other.toml", "--env", "staging", "plan")
    assert "staging.db" in done.stdout, done.stdout + done.stderr
    assert "set by the app" not in done.stdout


def test_options_are_exported_only_until_the_command_ends(tmp_path, monkeypatch):
    (tmp_path / "celeriac.toml").write_text("[environments.staging.queues.default]\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    monkeypatch.setattr("celeriac.cli.context.load_app", lambda *_: os.environ["CELERIAC_ENV"])
    with click.Context(click.Command("any")):
        assert Project(environment="staging").app() == "staging"
    assert "CELERIAC_ENV" not in os.environ


def test_missing_package_has_its_own_exit_code(monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(CoordinationError, match="COORD-001") as raised:
        patch.setitem(sys.modules, "redis", None)
        open_redis("redis://127.0.0.1")
    assert main.exit_code_for_error(raised.value) == CANNOT_START
    assert main.exit_code_for_error(RecordsError("RECORD-007", "the disk is full")) == 1


def test_a_file_that_cannot_be_used_is_named_without_a_traceback(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "celeriac.toml").write_text('[celeriac]\nname = "shop"\n')
    assert main.run(["dead", "export", "--output", "nowhere/letters.jsonl"]) == 1
    told = capsys.readouterr().err
    assert "UP-072 a file cannot be used: No such file or directory\n  at: nowhere/letters.jsonl" in told
    assert "Traceback" not in told
