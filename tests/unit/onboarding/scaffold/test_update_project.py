"""Updating a project: what the team has changed stays, with git's help and without; and copier can do it too."""

import shutil
import subprocess
from pathlib import Path

import pytest

from celeriac import __version__
from celeriac.errors import ScaffoldError
from celeriac.onboarding.scaffold import (
    TemplateOptions,
    generate_project_from_template,
    update_project_from_template,
)
from celeriac.onboarding.scaffold import files as rendering
from celeriac.onboarding.scaffold.answers import ANSWERS_FILE

ANSWERS = TemplateOptions(name="worker-celery-etl", template="etl")
README = "etl/README.md.jinja"


@pytest.fixture
def templates(tmp_path, monkeypatch) -> Path:
    """Templates of our own, which a later version may change."""
    folder = tmp_path / "templates"
    shutil.copytree(rendering.TEMPLATES_FOLDER, folder)
    monkeypatch.setattr(rendering, "TEMPLATES_FOLDER", folder)
    rendering._jinja_environment.cache_clear()
    yield folder
    rendering._jinja_environment.cache_clear()


@pytest.fixture
def project(templates, tmp_path) -> Path:
    generate_project_from_template(tmp_path / "worker-celery-etl", ANSWERS)
    return tmp_path / "worker-celery-etl"


def git(folder: Path, *arguments: str) -> None:
    names = ("-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false")
    subprocess.run(["git", *names, *arguments], cwd=folder, check=True, capture_output=True)


def committed(folder: Path) -> None:
    git(folder, "init", "-q")
    git(folder, "add", "-A")
    git(folder, "commit", "-qm", "As generated")


def edit(path: Path, before: str, after: str) -> None:
    assert before in path.read_text()
    path.write_text(path.read_text().replace(before, after))


def outcomes(folder: Path) -> dict[str, str]:
    return {change.path: change.outcome for change in update_project_from_template(folder)}


def test_without_a_new_version_nothing_changes(project):
    edit(project / "README.md", "make demo", "make everything")
    assert outcomes(project) == {}
    assert "make everything" in (project / "README.md").read_text()


def test_unmodified_file_is_replaced_and_a_new_file_is_added(project, templates):
    edit(templates / README, "## Run it", "## Run it now")
    (templates / "etl" / "NOTES.md.jinja").write_text("of {{ name }}\n")
    assert outcomes(project) == {"README.md": "replaced", "NOTES.md": "added"}
    assert "## Run it now" in (project / "README.md").read_text()
    assert (project / "NOTES.md").read_text() == "of worker-celery-etl\n"
    assert outcomes(project) == {}


def test_changes_on_both_sides_are_merged_if_git_has_the_base_version(project, templates):
    committed(project)
    edit(project / "README.md", "## Make it yours", "## It is ours")
    edit(templates / README, "## Run it", "## Run it now")
    assert outcomes(project) == {"README.md": "merged"}
    readme = (project / "README.md").read_text()
    assert "## It is ours" in readme
    assert "## Run it now" in readme


@pytest.mark.parametrize("with_git", [True, False])
def test_unmergeable_change_is_written_to_a_separate_file(project, templates, with_git):
    if with_git:
        committed(project)
    edit(project / "README.md", "## Run it", "## How we run it")
    edit(templates / README, "## Run it", "## Run it now")
    assert outcomes(project) == {"README.md": "beside"}
    assert "## How we run it" in (project / "README.md").read_text()
    assert "## Run it now" in (project / "README.md.new").read_text()


def test_a_deleted_file_stays_deleted_and_one_no_longer_generated_stays(project, templates):
    (project / "Dockerfile").unlink()
    (templates / "etl" / "AGENTS.md.jinja").unlink()
    assert outcomes(project) == {"AGENTS.md": "left"}
    assert not (project / "Dockerfile").exists()
    assert (project / "AGENTS.md").exists()


@pytest.mark.parametrize("content", [None, "", "- a list", "template: etl\n", "a: b: c", "name: [\n"])
def test_a_folder_that_was_not_generated_is_not_updated(tmp_path, content):
    if content is not None:
        (tmp_path / ANSWERS_FILE).write_text(content)
    with pytest.raises(ScaffoldError) as refused:
        update_project_from_template(tmp_path)
    assert refused.value.code == "NEW-010"


@pytest.mark.slow
@pytest.mark.full
def test_copier_renders_the_same_files_and_can_update_them(project, templates):
    copier = pytest.importorskip("copier")
    committed(templates)
    git(templates, "tag", f"v{__version__}")
    said = {"name": ANSWERS.name, "template": "etl", "broker": "sqlite", "celeriac": "celeriac"}
    theirs = project.with_name("theirs")
    copier.run_copy(str(templates), theirs, data=said, defaults=True, quiet=True, vcs_ref=f"v{__version__}")
    # `celeriac render dockerfile` writes these two.
    assert files(theirs) == {
        name: text for name, text in files(project).items() if name not in ("Dockerfile", ".dockerignore")
    }

    edit(project / ANSWERS_FILE, '_src_path: "celeriac"', f'_src_path: "{templates}"')
    edit(project / "README.md", "## Make it yours", "## It is ours")
    committed(project)
    edit(templates / README, "## Run it", "## Run it now")
    git(templates, "commit", "-qam", "Later")
    git(templates, "tag", "v999.0.0")
    copier.run_update(project, defaults=True, overwrite=True, quiet=True)
    readme = (project / "README.md").read_text()
    assert "## It is ours" in readme
    assert "## Run it now" in readme
    # What copier has written of its answers is enough for ours; it knows no digests, so every difference is put beside.
    assert outcomes(project).get("README.md") in (None, "beside")


def files(folder: Path) -> dict[str, str]:
    names = (path for path in folder.rglob("*") if path.is_file() and path.name != ANSWERS_FILE)
    return {str(path.relative_to(folder)): path.read_text() for path in names}
