"""The engine and the deployments of the tests in containers."""

import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from containers.engines import Docker, private_podman, run_command
from containers.stack import Stack

ROOT = Path(__file__).resolve().parents[2]
ENGINE = os.environ.get("CELERIAC_TEST_ENGINE")
# These tests take minutes each, so they are collected only if an engine is named.
collect_ignore_glob = [] if ENGINE else ["test_*.py"]


@pytest.fixture(scope="session")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Docker, Path]]:
    """The engine, and a directory from which it can read projects."""
    if ENGINE == "docker":
        yield Docker(), tmp_path_factory.mktemp("containers")
        return
    if ENGINE != "podman":
        pytest.exit(f'there is no engine "{ENGINE}". fix: use ENGINE=podman or ENGINE=docker', 2)
    if os.geteuid() or not Path("/etc/debian_version").exists():
        pytest.exit("the private Podman needs root on Debian. fix: set CELERIAC_TEST_ENGINE=docker", 2)
    cache = ROOT / "build/containers"
    with private_podman(cache.resolve()) as started:
        yield started


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A wheel of this checkout."""
    folder = tmp_path_factory.mktemp("wheel")
    run_command([sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", folder, ROOT])
    return next(folder.glob("*.whl"))


@pytest.fixture
def stack(engine: tuple[Docker, Path], wheel: Path) -> Iterator[Callable[..., Stack]]:
    """Make a deployment in a directory that does not exist yet: `stack(NAME, *CELERIAC_OPTIONS)`."""
    made: list[Stack] = []

    def make(name: str, *options: str) -> Stack:
        made.append(Stack(engine[0], engine[1] / name, wheel, options))
        return made[-1]

    yield make
    for each in made:
        each.close()
