"""What users' tests cost: `python -m benchmarks.testing [--baseline PYTHON]`.

It times a simulated day with 1,000 rate-limited calls, and a trivial inline test. `PYTHON` is the interpreter of an
environment with another release, on which the trivial test also runs.
"""

import statistics
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import click

TRIVIAL_TESTS = 200
PLAN = """\
[celeriac]
name = "shop"
imports = ["shop"]

[queues.default]

[pools.web]
queues = ["default"]

[tasks."shop.limited"]
rate = "43/h"
"""
SHOP = """\
import celeriac

@celeriac.task
def plain(number):
    return number

@celeriac.task
def limited(number):
    return number
"""
TRIVIAL = f"""\
import pytest
import shop

@pytest.mark.parametrize("number", range({TRIVIAL_TESTS}))
def test_trivial(celeriac_sent, number):
    assert shop.plain.delay(number).get(timeout=10) == number
    celeriac_sent.one(shop.plain)
"""
DAY = """\
import pytest
import shop

@pytest.mark.celeriac("manual")
def test_day(celeriac_bench):
    for number in range(1000):
        shop.limited.delay(number)
    celeriac_bench.advance("24h")
    runs = celeriac_bench.ran.times(1000, state="SUCCESS")
    assert (runs[-1].at - runs[0].at).total_seconds() > 23 * 3600
"""
#: Prints the seconds that each test takes with its fixtures. time-machine does not move this clock.
CONFTEST = """\
import time
import pytest

@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol():
    started_at = time.perf_counter()
    result = yield
    print("\\nSECONDS", time.perf_counter() - started_at)
    return result
"""
FILES = {
    "celeriac.toml": PLAN,
    "shop.py": SHOP,
    "conftest.py": CONFTEST,
    "test_trivial.py": TRIVIAL,
    "test_day.py": DAY,
}


def time_tests(python: str, folder: Path, file: str) -> list[float]:
    """Return the seconds that each test of a file takes."""
    plugins = [f"-pno:{name}" for name in ("cacheprovider", "celery", "docker_tools", "schemathesis")]
    command = [python, "-m", "pytest", "-qs", *plugins, f"--basetemp={folder / f'tmp{time.time_ns()}'}", file]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        raise click.ClickException(done.stdout + done.stderr)
    return [float(line.split()[1]) for line in done.stdout.splitlines() if line.startswith("SECONDS")]


@click.command(help=__doc__)
@click.option("--baseline", help="The Python of an environment with the release to compare with.")
@click.option("--rounds", default=3, show_default=True)
def main(baseline: str | None, rounds: int) -> None:
    pythons = {"this source": sys.executable} | ({"baseline": baseline} if baseline else {})
    firsts: dict[str, list[float]] = {name: [] for name in pythons}
    others: dict[str, list[float]] = {name: [] for name in pythons}
    days = []
    with TemporaryDirectory() as temporary:
        folder = Path(temporary)
        for name, text in FILES.items():
            (folder / name).write_text(text)
        for _ in range(rounds):
            days += time_tests(sys.executable, folder, "test_day.py")
            for name, python in pythons.items():
                first, *later = time_tests(python, folder, "test_trivial.py")
                firsts[name].append(first)
                others[name] += later
    print(f"A simulated day with 1,000 rate-limited calls: {statistics.median(days):.1f} s")
    for name in pythons:
        each_ms = statistics.median(others[name]) * 1000
        first_ms = statistics.median(firsts[name]) * 1000
        print(f"A trivial test, {name}: {each_ms:.1f} ms (the first, with its imports: {first_ms:.0f} ms)")


if __name__ == "__main__":
    main()
