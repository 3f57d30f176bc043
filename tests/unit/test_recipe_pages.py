"""The code on the recipes' pages comes from the projects in examples/recipes."""

import runpy
from pathlib import Path

import pytest

SCRIPT = runpy.run_path(str(Path(__file__).resolve().parents[2] / "scripts" / "recipe_pages.py"))

MODULE = """\
import celeriac

LIMIT = 3


@celeriac.task
def pay():
    return LIMIT
"""

PLAN = """\
[queues.default]

[tasks."shop.pay"]
unique = {}  # one at a time

# Mail

[limits.mail]
rate = "5/s"
"""


def render(folder, file, text, names):
    (folder / file).write_text(text)
    page = folder / "page.md"
    page.write_text(f"Before\n\n<!-- from: {folder / file}{names} -->\n```text\nstale\n```\n\nAfter\n")
    return SCRIPT["render_page"](page).partition("```text\n")[2].removesuffix("```\n\nAfter\n")


def test_the_pages_are_current():
    assert SCRIPT["main"](["--check"]) == 0


def test_a_block_gets_a_whole_file(tmp_path):
    assert render(tmp_path, "shop.py", MODULE, "") == MODULE


def test_a_block_gets_definitions_with_their_decorators(tmp_path):
    assert render(tmp_path, "shop.py", MODULE, " LIMIT pay") == MODULE.removeprefix("import celeriac\n\n")


def test_a_block_gets_a_method_without_its_class(tmp_path):
    module = "class Tests:\n    def test_pay(self):\n        pay()\n"
    assert render(tmp_path, "tests.py", module, " Tests.test_pay") == "def test_pay(self):\n    pay()\n"


def test_a_block_gets_tables_without_the_comment_of_the_next(tmp_path):
    block = render(tmp_path, "plan.toml", PLAN, ' limits.mail tasks."shop.pay"')
    assert block == '[limits.mail]\nrate = "5/s"\n\n[tasks."shop.pay"]\nunique = {}  # one at a time\n'


def test_an_unknown_name_is_refused(tmp_path):
    with pytest.raises(SystemExit, match=r"has no refund\. It has: LIMIT, pay"):
        render(tmp_path, "shop.py", MODULE, " refund")


def test_a_marker_without_a_block_is_refused(tmp_path):
    page = tmp_path / "page.md"
    page.write_text("<!-- from: shop.py -->\nText\n")
    with pytest.raises(SystemExit, match="not followed by a code block"):
        SCRIPT["render_page"](page)
