"""Generation of starter projects with `celeriac new NAME --template etl`, and their update to later versions.

A project is rendered from a name and a few options (`TemplateOptions`). Each template is a directory in `templates/`,
and the names of shared parts begin with an underscore. All files are rendered before any is written, and the
target directory must be empty.

The options and each file's digest are saved in `.copier-answers.yml`, which copier can also read.
`update_project_from_template` uses the digests to detect files that the user has changed.
"""

from celeriac.onboarding.scaffold.answers import TEMPLATES, TemplateOptions, default_celeriac_requirement
from celeriac.onboarding.scaffold.files import (
    FileChange,
    generate_project_from_template,
    update_project_from_template,
)

__all__ = [
    "TEMPLATES",
    "FileChange",
    "TemplateOptions",
    "default_celeriac_requirement",
    "generate_project_from_template",
    "update_project_from_template",
]
