"""The line that adopts an app goes where the project constructs the app."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from celeriac.cli.project import _print_next_steps
from celeriac.onboarding.adopting.adoption import snapshot_app_in_subprocess
from celeriac.onboarding.adopting.deployment import list_read_only_folder
from celeriac.onboarding.adopting.discovery import read_deployment
from celeriac.onboarding.adopting.edits import Edit, choose_edit
from celeriac.onboarding.adopting.questions import ask_about_construction

pytestmark = pytest.mark.slow

FACTORY = """\
def create():
\tqueue = Celery(
\t\t"shop",
\t)
\tif True:
\t\tqueue.conf.task_default_queue = "main"
\tif queue.main:
\t\treturn queue
\tqueue.set_default()
"""
SUBCLASS = """\
class App(Celery):
    def __init__(self):
        super().__init__("shop")

class Site:
    def __init__(self):
        self.queue: App = App()
"""


@pytest.mark.parametrize(
    ("shop", "entry", "expected"),
    [
        (
            "queue = Celery()\nimport circular",
            "from shop import queue as app",
            ("shop.py", None, "", "queue"),
        ),
        (FACTORY, "app = shop.create()", ("shop.py", 7, "\t", "queue")),
        (SUBCLASS, "app = shop.Site().queue", ("shop.py", 8, " " * 8, "self.queue")),
        ("def create():\n    return Celery()", "app = shop.create()", ("entry.py", None, "", "app")),
    ],
    ids=["module", "factory", "attribute", "unassigned"],
)
def test_line_follows_the_innermost_assignment_of_the_app(tmp_path, shop, entry, expected):
    (tmp_path / "shop.py").write_text(f"from celery import Celery\n{shop}\n")
    (tmp_path / "circular.py").write_text("from shop import queue\n")
    (tmp_path / "entry.py").write_text(f"import shop\n{entry}\n")
    snapshot = snapshot_app_in_subprocess(tmp_path, "entry:app")
    edit = choose_edit(snapshot, None, is_launched=False)
    file, after_line, indent, variable = expected
    assert (Path(edit.file).name, edit.after_line) == (file, after_line)
    assert edit.line == f"{indent}import celeriac; celeriac.adopt({variable})"
    asked_at = [question.at for question in ask_about_construction(snapshot)]
    assert asked_at == ([f"{tmp_path / 'shop.py'}:3"] if file == "entry.py" else [])


@pytest.mark.parametrize(
    ("name", "text", "is_reported"),
    [
        ("work.service", "ExecStart=celery -A shop worker\nBindReadOnlyPaths=/opt/shop", True),
        ("compose.yaml", "services: {work: {command: celery -A shop worker, read_only: true}}", True),
        ("work.service", "ExecStart=celery -A shop worker\nUser=shop", False),
    ],
)
def test_service_with_a_read_only_project_is_told_where_to_write(tmp_path, name, text, is_reported):
    (tmp_path / name).write_text(text)
    found = list_read_only_folder(tmp_path, read_deployment(tmp_path).commands)
    assert [advice.code for advice in found] == ["ADOPT-162"] * is_reported


@pytest.mark.parametrize(("folder", "command"), [(".", "recorder"), ("src", "recorder --plan src")])
def test_recorder_is_given_a_plan_that_it_would_not_find(tmp_path, monkeypatch, capsys, folder, command):
    monkeypatch.chdir(tmp_path)
    edit = Edit("import celeriac; celeriac.adopt(app)", str(tmp_path / folder / "shop.py"))
    adoption = Mock(folder=tmp_path / folder, edits=[edit], launcher=None, differences=[], questions=[])
    _print_next_steps(adoption, err=False)
    assert f"run celeriac {command} beside them" in capsys.readouterr().out
