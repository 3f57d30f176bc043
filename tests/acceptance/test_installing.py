"""Celeriac resolves beside what applications already require. Nothing is installed."""

import subprocess
import sys
import tomllib
from importlib.metadata import requires
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
#: Requirements that hold together also hold for each extra alone.
PUBLISHED = [
    *PROJECT["dependencies"],
    *(line for extra in PROJECT["optional-dependencies"].values() for line in extra),
]
NEIGHBOURS = ["celery[redis]", "celery[sqs]", "django-celery-beat", "flower"]


def resolve(requirements, *options):
    command = [Path(sys.executable).with_name("uv"), "pip", "compile", "-", "--python", sys.executable]
    done = subprocess.run(
        [*command, "--no-annotate", "--no-header", *options],
        input="\n".join(requirements),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return {name: Version(version) for name, version in (line.split("==") for line in done.stdout.split())}


@pytest.mark.parametrize(
    "neighbours",
    [
        NEIGHBOURS,
        ["celery[auth,gevent,msgpack,pydantic,solar,sqlalchemy,yaml]"],
        ["celery[redis]", "django~=5.2.0"],
    ],
    ids=["usual", "celery's other extras", "django's long-term release"],
)
def test_every_extra_resolves_beside_an_applications_requirements(neighbours):
    beside_us = resolve([*PUBLISHED, *neighbours])
    held_back = {name for name, version in resolve(neighbours).items() if beside_us[name] < version}
    assert held_back.isdisjoint(Requirement(line).name for line in neighbours)


def test_every_redis_client_of_celerys_extra_is_accepted():
    (theirs,) = (each.specifier for each in map(Requirement, requires("kombu")) if each.name == "redis")
    (ours,) = map(Requirement, PROJECT["optional-dependencies"]["redis"])
    assert ours.specifier == theirs


def test_lowest_resolution_has_exactly_the_lower_bounds():
    lowest = resolve(PUBLISHED, "--resolution=lowest-direct")
    for requirement in map(Requirement, PUBLISHED):
        (bound,) = (each.version for each in requirement.specifier if each.operator == ">=")
        assert lowest[canonicalize_name(requirement.name)] == Version(bound), requirement


def test_each_upper_bound_names_the_private_parts_that_need_it():
    lines = (ROOT / "pyproject.toml").read_text().splitlines()
    for requirement in PUBLISHED:
        if "<" in requirement:
            assert any(f'"{requirement}"' in line and "# private: " in line for line in lines), requirement
