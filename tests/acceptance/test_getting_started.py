"""The getting-started page, followed to the letter: its files are written, its commands typed, in its order."""

import re
import signal
from pathlib import Path

import pytest

PAGE = Path(__file__).resolve().parents[2] / "docs" / "getting-started.md"
README = PAGE.parents[1] / "README.md"
FENCE = re.compile(r"```(\w+)\n(.*?)```", re.DOTALL)
NAMED = re.compile(r"(?:Write|Create) `([\w./]+)`:\n\n```\w+\n(.*?)```", re.DOTALL)
LETTER = re.compile(r"\b[0-9a-f]{8}\b")


def commands() -> list[str]:
    """Every command of the page's console blocks, in order."""
    blocks = [text for kind, text in FENCE.findall(PAGE.read_text()) if kind == "console"]
    return [line[2:] for block in blocks for line in block.splitlines() if line.startswith("$ ")]


@pytest.fixture
def shop(project):
    """The page's project, its files written as the quick start and then the page say."""
    made = project()
    for leftover in ("celeriac.toml", "shop_tasks.py"):
        (made.folder / leftover).unlink()
    for name, text in NAMED.findall(README.read_text() + PAGE.read_text()):
        made.write(name, text)
    return made


@pytest.mark.full
def test_every_command_on_the_page_works_as_documented(shop, eventually):
    typed = commands()
    assert typed.index("celeriac up") == 1
    shell = "bash", "-c"

    checked = shop.run(*shell, typed[0])
    assert checked.returncode == 0, checked.stderr

    up = shop.start_celeriac("up")
    eventually(lambda: "ready: " in up.log, within=60)

    failed = shop.run(*shell, typed[2])
    assert failed.returncode == 1
    assert "No such file or directory: 'task.py'" in failed.stderr

    eventually(lambda: "tasks.count_lines" in shop.celeriac("dead", "list").stdout)
    listed = shop.run(*shell, typed[3])
    assert "tasks.count_lines" in listed.stdout, listed.stderr
    letter = LETTER.search(listed.stdout)
    assert letter, listed.stdout

    for command in typed[4:]:
        ran = shop.run(*shell, command.replace("LETTER", letter[0]))
        assert ran.returncode == 0, f"{command}\n{ran.stdout}{ran.stderr}"

    up.signal(signal.SIGINT)
    assert up.wait(within=60) == 0


@pytest.mark.full
def test_python_sends_a_task_as_with_any_celery_app(shop, eventually):
    script = "from tasks import count_lines; print(count_lines.delay('orders.csv').get(timeout=60))"
    shop.write("orders.csv", "1\n2\n")
    up = shop.start_celeriac("up")
    eventually(lambda: "ready: " in up.log, within=60)
    sent = shop.run("python", "-c", script)
    assert sent.stdout == "2\n", sent.stderr
