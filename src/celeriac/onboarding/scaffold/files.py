"""Rendering a project's files, writing them to an empty directory, and updating them to a later version."""

import os
import re
import subprocess
import tempfile
from functools import lru_cache
from pathlib import Path, PurePosixPath
from typing import Literal, NamedTuple
from urllib.parse import quote

import msgspec
from jinja2 import Environment, FileSystemLoader, StrictUndefined
from msgspec.structs import replace

from celeriac import __version__
from celeriac.deploy import dockerfile
from celeriac.deploy.targets import read_plan_with_variable_defaults
from celeriac.errors import ScaffoldError
from celeriac.onboarding.scaffold.answers import (
    ANSWERS_FILE,
    TemplateOptions,
    format_copier_answers_file,
    git_blob_id,
    read_copier_answers_file,
    validate_template_options,
)
from celeriac.origin import InstallSource

TEMPLATES_FOLDER = Path(__file__).with_name("templates")
_SUFFIX = ".jinja"


#: What an update did with a file. "beside" means that the new version was written to NAME.new.
Outcome = Literal["added", "replaced", "merged", "beside", "left"]


def render_project_files(answers: TemplateOptions, folder: Path = Path()) -> dict[str, str]:
    """Return the text of every file by its path in the project, `.copier-answers.yml` last.

    `folder` is the project's directory, to which the Dockerfile's path of a local Celeriac is relative.
    """
    context = msgspec.structs.asdict(answers)
    environment = _jinja_environment()
    files = {}
    root = TEMPLATES_FOLDER / answers.template
    for path in sorted(root.rglob(f"*{_SUFFIX}")):
        inside = PurePosixPath(path.relative_to(root)).as_posix()
        if inside.startswith("{{ _copier_conf"):
            continue  # This is copier's answers file. Celeriac writes its own, with digests.
        text = environment.get_template(f"{answers.template}/{inside}").render(context)
        files[inside.removesuffix(_SUFFIX)] = text
    files = dict(
        sorted({**files, **_render_dockerfile(files, _install_source(answers.celeriac, folder))}.items())
    )
    digests = {path: git_blob_id(text.encode()) for path, text in files.items()}
    return {**files, ANSWERS_FILE: format_copier_answers_file(answers, __version__, digests)}


def _render_dockerfile(files: dict[str, str], install_source: InstallSource) -> dict[str, str]:
    """Return what `celeriac render dockerfile` writes for a project with these files."""
    with tempfile.TemporaryDirectory() as scratch:
        # The source files can be empty, because a template declares every package that it imports.
        for path in (Path(scratch, name) for name in files if name.endswith(".py")):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
        for name in ("celeriac.toml", "pyproject.toml", "requirements.txt"):
            Path(scratch, name).write_text(files[name])
        plan = read_plan_with_variable_defaults(Path(scratch, "celeriac.toml"))
        return dockerfile.render(plan, install_source)


def _install_source(requirement: str, folder: Path) -> InstallSource:
    """Convert the value of `TemplateOptions.celeriac`."""
    if not requirement.startswith("celeriac"):
        relative = os.path.relpath(requirement, folder) if Path(requirement).is_absolute() else requirement
        return InstallSource("folder", __version__, f"file:{quote(relative)}")
    _, _, url = requirement.partition("@")
    version = re.search(r"[=>~]=\s*([\w.]+)", requirement)
    return InstallSource("url" if url else "index", version[1] if version else __version__, url.strip())


@lru_cache(maxsize=1)
def _jinja_environment() -> Environment:
    # These options must match copier.yml, so that both tools render the same output.
    return Environment(  # noqa: S701 (no HTML comes out)
        loader=FileSystemLoader(TEMPLATES_FOLDER),
        undefined=StrictUndefined,
        trim_blocks=True,
        keep_trailing_newline=True,
    )


def generate_project_from_template(folder: Path, answers: TemplateOptions) -> list[str]:
    """Create a project and return the sorted paths of its files.

    Raises:
        ScaffoldError: If an answer is invalid (NEW-001 to NEW-004), or the directory is not empty (NEW-006) or
            not writable (NEW-007).
    """
    files = render_project_files(validate_template_options(answers), folder)
    try:
        if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
            raise ScaffoldError(
                "NEW-006",
                f"{folder} is {'not empty' if folder.is_dir() else 'a file'}: nothing was written",
                fix="name a folder that does not exist yet, or is empty",
            )
        for path, text in files.items():
            target = folder / path
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(text)
    except OSError as error:
        raise ScaffoldError(
            "NEW-007",
            f"the project cannot be written: {error.strerror}",
            at=str(error.filename or folder),
            fix="choose a writable directory",
        ) from error
    return sorted(files)


class FileChange(NamedTuple):
    """A project file and the outcome of updating it."""

    path: str
    outcome: Outcome


def update_project_from_template(folder: Path, celeriac: str | None = None) -> list[FileChange]:
    """Update the project in `folder`, and return the files that were changed or that need attention.

    `celeriac` replaces the project's Celeriac requirement (see `TemplateOptions`). By default, it stays the same.

    Raises:
        ScaffoldError: If this is not a generated project (NEW-010), or its answers are no longer valid.
    """
    answers, before = read_copier_answers_file(folder)
    answers = replace(answers, celeriac=celeriac or answers.celeriac)
    files = render_project_files(validate_template_options(answers), folder)
    changes = []
    for path, text in files.items():
        outcome = _update_or_merge_generated_file(folder, path, text.encode(), before.get(path))
        if outcome is not None and path != ANSWERS_FILE:
            changes.append(FileChange(path, outcome))
    # Keep files that are no longer generated, because the project may still use them.
    changes += [
        FileChange(path, "left") for path in sorted(before.keys() - files.keys()) if (folder / path).exists()
    ]
    return changes


def _update_or_merge_generated_file(
    folder: Path, path: str, new: bytes, generated: str | None
) -> Outcome | None:
    """Update one file. `generated` is the digest of its previously generated version, or None if it is new."""
    target = folder / path
    if path == ANSWERS_FILE:
        target.write_bytes(new)
        return "replaced"
    if not target.exists():
        return None if generated else _write_project_file(target, new, "added")
    current = target.read_bytes()
    if current == new or git_blob_id(new) == generated:
        return None
    if git_blob_id(current) == generated:
        return _write_project_file(target, new, "replaced")
    merged = _three_way_merge(folder, current, new, generated) if generated else None
    if merged is not None:
        return _write_project_file(target, merged, "merged") if merged != current else None
    return _write_project_file(target.with_name(f"{target.name}.new"), new, "beside")


def _write_project_file(target: Path, content: bytes, outcome: Outcome) -> Outcome:
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(content)
    return outcome


def _three_way_merge(folder: Path, current: bytes, new: bytes, generated: str) -> bytes | None:
    """Three-way merge a file. Return None if git does not have the base version, or if there is a conflict."""
    base = _run_git(folder, "cat-file", "blob", generated)
    if base is None:
        return None
    with tempfile.TemporaryDirectory() as scratch:
        names = []
        for name, content in (("present", current), ("base", base), ("new", new)):
            file = Path(scratch, name)
            file.write_bytes(content)
            names.append(str(file))
        return _run_git(folder, "merge-file", "-p", *names)


def _run_git(folder: Path, *arguments: str) -> bytes | None:
    """Run git and return its output, or None if it fails or is not installed."""
    try:
        completed = subprocess.run(["git", *arguments], cwd=folder, capture_output=True, check=False)  # noqa: S603, S607
    except FileNotFoundError:
        return None
    return completed.stdout if completed.returncode == 0 else None
