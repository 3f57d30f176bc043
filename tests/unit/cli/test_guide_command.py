"""`celeriac guide` prints the manual's own pages."""

import re
from pathlib import Path

from click.testing import CliRunner

from celeriac.cli.guide import ASSISTANT_HINT
from celeriac.cli.main import cli, run
from celeriac.onboarding.guides import SECTIONS, read_guide

ROOT = Path(__file__).resolve().parents[3]
PAGES = [page for section in SECTIONS for page in (ROOT / "docs" / section).glob("*.md")]
CODE = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)


def test_each_page_is_listed_under_a_topic_of_its_own():
    listed = CliRunner().invoke(cli, ["guide"]).stdout
    topics = re.findall(r"^  (\S+)  ", listed, re.MULTILINE)
    assert sorted(topics) == sorted({page.stem for page in PAGES})
    assert re.search(r"^  choose-a-limit +Choose a limit$", listed, re.MULTILINE)


def test_code_is_printed_unchanged_and_no_link_leads_to_a_missing_file():
    for page in PAGES:
        text = read_guide(page.stem)
        assert CODE.findall(text) == CODE.findall(page.read_text()), page
        assert not re.findall(r"\]\((?!https?:)\S+|<!--", CODE.sub("", text)), page


def test_a_link_to_another_guide_becomes_its_command():
    printed = CliRunner().invoke(cli, ["guide", "choose-a-limit"]).stdout
    assert printed.startswith("# Choose a limit\n")
    assert "`rate` (`celeriac guide rate-limits`)" in printed


def test_a_misspelled_topic_is_refused_with_a_suggestion(capsys):
    assert run(["guide", "payments"]) == 2
    error = capsys.readouterr().err
    assert "UP-031" in error
    assert 'write "payment"' in error


def test_a_path_is_not_a_topic(capsys):
    assert run(["guide", "../concepts"]) == 2
    assert "UP-031" in capsys.readouterr().err


def test_init_suggests_the_line_that_the_templates_have(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    line = ASSISTANT_HINT.splitlines()[-1].strip()
    assert line in CliRunner().invoke(cli, ["init"]).stdout
    assert line in (ROOT / "examples/worker-celery-etl/AGENTS.md").read_text()
