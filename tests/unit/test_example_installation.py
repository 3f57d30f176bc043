"""Each example installs itself, in this repository and copied elsewhere, and names servers that it also starts."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
INSTALLING = sorted(EXAMPLES.glob("*/wheels/install.py"))
BUILD = "import install, sys; print(install.get_requires_for_build_wheel(), install.build_wheel(sys.argv[1]))"


def build(wheels: Path, into: Path) -> subprocess.CompletedProcess[str]:
    into.mkdir(exist_ok=True)
    return subprocess.run(
        [sys.executable, "-c", BUILD, str(into)], cwd=wheels, capture_output=True, text=True, check=False
    )


def test_examples_install_celeriac_in_one_way():
    assert {it.parents[1].name for it in INSTALLING} >= {"assistant", "portfolio", "showcase"}
    assert len({it.read_text() for it in INSTALLING}) == 1
    assert len({it.with_name("pyproject.toml").read_text() for it in INSTALLING}) == 1


def test_a_copied_example_installs_the_wheel_it_has_kept(tmp_path):
    wheels = tmp_path / "work" / "shop" / "wheels"
    shutil.copytree(INSTALLING[0].parent, wheels, ignore=shutil.ignore_patterns("*.whl"))
    lacking = build(wheels, tmp_path / "built")
    assert lacking.returncode == 1
    assert "fix: pip wheel --no-deps --wheel-dir" in lacking.stderr
    (wheels / "celeriac-1.0-py3-none-any.whl").write_text("a wheel")
    assert build(wheels, tmp_path / "built").stdout == "[] celeriac-1.0-py3-none-any.whl\n"
    assert (tmp_path / "built" / "celeriac-1.0-py3-none-any.whl").read_text() == "a wheel"


@pytest.mark.skipif(shutil.which("docker-compose") is None, reason="docker-compose is not installed")
@pytest.mark.slow
def test_the_showcases_compose_file_starts_the_servers_that_its_env_names():
    folder = EXAMPLES / "showcase"
    done = subprocess.run(
        ["docker-compose", "config"], cwd=folder, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    for name, password, port in re.findall(
        r"://(\w+):(\w+)@127\.0\.0\.1:(\d+)", (folder / ".env.example").read_text()
    ):
        assert f"127.0.0.1:{port}:{port}" in done.stdout
        assert re.search(rf"_USER: {name}\b", done.stdout)
        assert re.search(rf"_PASS(WORD)?: {password}\b", done.stdout)
