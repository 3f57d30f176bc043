"""Generation of starter projects with `celeriac new NAME --template etl`, and their update to later versions.

A project is rendered from a name and a few options (`TemplateOptions`). Each template is a directory in `templates/`,
and the names of shared parts begin with an underscore. All files are rendered before any is written, and the
target directory must be empty.

The options and each file's digest are saved in `.copier-answers.yml`, which copier can also read. `update_project` uses
the digests to detect files that the user has changed.
"""

from __future__ import annotations

from celeriac.scaffold.answers import (
    ANSWERS_FILE,
    BROKERS,
    TEMPLATES,
    TemplateOptions,
    check_answers,
    default_requirement,
    read_answers,
)
from celeriac.scaffold.files import FileChange, generate_project, update_project

__all__ = [
    "ANSWERS_FILE",
    "BROKERS",
    "TEMPLATES",
    "FileChange",
    "TemplateOptions",
    "check_answers",
    "default_requirement",
    "generate_project",
    "read_answers",
    "update_project",
]
