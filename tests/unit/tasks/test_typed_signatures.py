"""Type checkers see the parameters and the result of a `@celeriac.task`."""

import re
import subprocess
import sys
from importlib.util import find_spec

import pytest

PROGRAM = """\
from typing import assert_type

import celeriac


@celeriac.task
def add(x: int, y: int = 0) -> int:
    return x + y


@celeriac.task(bind=True, name="shop.label", max_retries=3)
def label(self: celeriac.Task, number: int, *, prefix: str) -> str:
    return f"{prefix}{number}"


@celeriac.task(ignore_result=False)
async def fetch(url: str) -> bytes:
    return url.encode()


@celeriac.task(bind=True)
async def size(self: celeriac.Task, url: str) -> float:
    return len(url)


async def main() -> None:
    assert_type(add(1, 2), int)
    assert_type(add.delay(1, y=2).get(timeout=1), int)
    assert_type(add.apply_async((1, 2), countdown=1), celeriac.TaskResult[int])
    assert_type(label.delay(1, prefix="a").get(), str)
    assert_type(await (await fetch.adelay("a")).aget(), bytes)
    assert_type(await size.delay("a").aget(timeout=1), float)
    add.delay("1")  # wrong
    add.delay()  # wrong
    label.delay(1, prefix="a", suffix="b")  # wrong
    await fetch.adelay(1)  # wrong
    await size.adelay(url=None)  # wrong
    add.delay(1).get().upper()  # wrong
"""
CHECKERS = {
    # Following Celeriac's imports would make mypy check every dependency.
    "mypy": ["--config-file", "mypy.ini"],
    "pyright": ["--pythonpath", sys.executable],
}
MYPY_CONFIG = """\
[mypy]
strict = True
[mypy-celeriac.*]
follow_imports = skip
[mypy-celeriac,celeriac.app,celeriac.app.decorator,celeriac.tasks,celeriac.tasks.task,celeriac.tasks.typed.*]
follow_imports = silent
"""


@pytest.mark.full
@pytest.mark.parametrize("checker", CHECKERS)
@pytest.mark.slow
def test_exactly_the_wrong_calls_are_reported(checker, tmp_path):
    if find_spec(checker) is None:
        pytest.skip(f"{checker} is not installed")
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "mypy.ini").write_text(MYPY_CONFIG)

    command = [sys.executable, "-m", checker, *CHECKERS[checker], "program.py"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout

    reported = {int(line) for line in re.findall(r"program\.py:(\d+).* error", output)}
    expected = {number for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")}
    assert reported == expected, output
