"""The package's description has no link that a package index cannot resolve."""

import re
import runpy
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
describe = runpy.run_path(str(ROOT / "scripts" / "package_readme.py"))["describe"]


def targets(text: str) -> list[str]:
    return re.findall(r'(?:\]\(|src="|srcset="|href=")([^)"]+)', text)


@pytest.mark.parametrize(
    "remote", ["git@github.com:acme/celeriac.git", "https://me:token@github.com/acme/celeriac"]
)
def test_links_point_to_the_built_commit(tmp_path, remote):
    shutil.copy(ROOT / "README.md", tmp_path)
    commit = "-c user.name=a -c user.email=a@example.org commit -q --allow-empty -m first"
    for command in ("init -q", commit, f"remote add origin {remote}"):
        subprocess.run(["git", *command.split()], cwd=tmp_path, check=True)
    links = targets(describe(tmp_path))
    assert len(links) > 20
    for link in links:
        found = re.fullmatch(r"https://github.com/acme/celeriac/(raw|blob)/[0-9a-f]{40}/([^#]+).*", link)
        assert (ROOT / found[2]).exists()
        assert (found[1] == "raw") == found[2].startswith("docs/images")


def test_links_become_file_names_without_a_public_repository(tmp_path):
    shutil.copy(ROOT / "README.md", tmp_path)
    description = describe(tmp_path)
    assert targets(description) == []
    assert "(`docs/adopt.md`)" in description
