"""The inputs of a generated project: its template, its broker, and the options saved in `.copier-answers.yml`."""

import hashlib
import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec
lazy from ruamel.yaml import YAML
lazy from ruamel.yaml.error import YAMLError

from celeriac.errors import ScaffoldError
from celeriac.origin import read_install_source
from celeriac.plan.report import closest_match

ANSWERS_FILE = ".copier-answers.yml"

_HEAD = "# What this project was generated from; `celeriac new --update` reads it. Edits here are lost.\n"
_DIGESTS = "_digests"


#: The templates, with their descriptions.
TEMPLATES: dict[str, str] = {
    "etl": "an ETL pipeline with an HTTP API, model training and scheduled reports",
    "ml": "model training, tuning and inference, with nightly retraining",
    "analytics": "parallel processing of event files on many workers",
    "flask": "a Flask application with background tasks",
    "fastapi": "a FastAPI application with background tasks and health endpoints",
    "django": "a Django site that sends tasks on commit, with schedules and dead letters in the admin",
    "showcase": "a Django site with heavy and light work, each with its own queue, workers and retries",
}
#: The templates whose projects must be named worker-celery-PURPOSE.
WORKER_TEMPLATES = ("etl", "ml", "analytics")
#: The brokers, with their descriptions.
BROKERS: dict[str, str] = {
    "sqlite": "a file: no server",
    "postgres": "PostgreSQL, which also stores results and history",
    "redis": "Redis",
    "rabbitmq": "RabbitMQ",
    "sqs": "Amazon SQS",
}
_NAME = re.compile(r"[a-z][a-z0-9]*(-[a-z0-9]+)*")
_MAX_NAME_CHARS = 60
_PREFIX = "worker-celery-"


class TemplateOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options from which a project is rendered.

    Attributes:
        name: The name of the project and of its directory.
        template: A key of `TEMPLATES`.
        broker: A key of `BROKERS`.
        celeriac: The Celeriac to install: a requirement such as "celeriac>=0.1.0", or the path of a checkout.
    """

    name: str
    template: str
    broker: str = "sqlite"
    celeriac: str = "celeriac"


def git_blob_id(content: bytes) -> str:
    """Return git's blob id for the content, by which the content can later be retrieved from the repository."""
    return hashlib.sha1(b"blob %d\0" % len(content) + content, usedforsecurity=False).hexdigest()


def format_copier_answers_file(answers: TemplateOptions, version: str, digests: Mapping[str, str]) -> str:
    """Return the answers file as YAML with JSON-quoted strings. `digests` has each generated file's digest."""
    document = {"_commit": f"v{version}", "_src_path": "celeriac", **msgspec.structs.asdict(answers)}
    lines = [f"{key}: {json.dumps(value)}\n" for key, value in document.items()]
    lines += [
        f"{_DIGESTS}:\n",
        *(f"  {json.dumps(path)}: {file_digest}\n" for path, file_digest in sorted(digests.items())),
    ]
    return _HEAD + "".join(lines)


def read_copier_answers_file(folder: Path) -> tuple[TemplateOptions, dict[str, str]]:
    """Read a project's answers and file digests.

    Raises:
        ScaffoldError: If the answers file is missing or was not written by Celeriac (NEW-010).
    """
    path = folder / ANSWERS_FILE
    try:
        document = YAML(typ="safe").load(path.read_text())
        digests = {
            str(name): str(file_digest) for name, file_digest in (document.get(_DIGESTS) or {}).items()
        }
        answers = TemplateOptions(**{name: str(document[name]) for name in TemplateOptions.__struct_fields__})
    except (OSError, YAMLError, KeyError, AttributeError, TypeError) as error:
        raise ScaffoldError(
            "NEW-010",
            f"this is not a project that `celeriac new` has made: {_describe_read_error(error)}",
            at=str(path),
            fix="pass a project directory that contains .copier-answers.yml",
        ) from error
    return answers, digests


def unedited_project_files(folder: Path, paths: Iterable[str]) -> set[str]:
    """Return those of `paths` that are still as `celeriac new` wrote them. Other directories have none."""
    try:
        _, digests = read_copier_answers_file(folder)
        existing = [path for path in paths if (folder / path).is_file()]
        return {path for path in existing if git_blob_id((folder / path).read_bytes()) == digests.get(path)}
    except ScaffoldError, OSError:
        return set()


def _describe_read_error(error: Exception) -> str:
    if isinstance(error, KeyError):
        return f"{error.args[0]} is not said"
    if isinstance(error, OSError):
        return error.strerror or str(error)
    return "it cannot be read"


def default_celeriac_requirement() -> str:
    """Return the Celeriac requirement for a new project: this installation, or later versions too from an index.

    If this is a path, the project builds a wheel from it and keeps the wheel, so that it can be installed
    anywhere.
    """
    found = read_install_source()
    return str(found.path) if found.path else found.requirement(operator=">=")


def validate_template_options(answers: TemplateOptions) -> TemplateOptions:
    """Validate the answers and return them.

    Raises:
        ScaffoldError: For an unknown template (NEW-001) or broker (NEW-002), an invalid name (NEW-003), or a
            worker project's name without the required prefix (NEW-004).
    """
    if answers.template not in TEMPLATES:
        raise ScaffoldError(
            "NEW-001",
            f'there is no template "{answers.template}"',
            at="--template",
            known=TEMPLATES,
            fix=_suggest_spelling_fix(answers.template, TEMPLATES),
        )
    if answers.broker not in BROKERS:
        raise ScaffoldError(
            "NEW-002",
            f'there is no broker "{answers.broker}"',
            at="--broker",
            known=BROKERS,
            fix=_suggest_spelling_fix(answers.broker, BROKERS),
        )
    name = answers.name
    if not _NAME.fullmatch(name) or len(name) > _MAX_NAME_CHARS:
        raise ScaffoldError(
            "NEW-003",
            f'"{name}" is not a valid project name',
            at="NAME",
            fix=f"use up to {_MAX_NAME_CHARS} lowercase letters, digits and single dashes, letter first, "
            'like "shop-worker"',
        )
    if answers.template in WORKER_TEMPLATES and not name.startswith(_PREFIX):
        raise ScaffoldError(
            "NEW-004",
            f'a project of the template "{answers.template}" is called {_PREFIX}PURPOSE, and "{name}" is not',
            at="NAME",
            fix=f'write "{_PREFIX}{_strip_worker_and_celery_from_name(name)}"',
        )
    return answers


def template_named_by(name: str) -> str | None:
    """Return the template that a project's name implies, such as "ml" for "worker-celery-ml"."""
    return next((template for template in WORKER_TEMPLATES if name == _PREFIX + template), None)


def _suggest_spelling_fix(word: str, known: Iterable[str]) -> str:
    known = list(known)
    close = closest_match(word, known)
    return f'write "{close}"' if close else "choose one of them"


def _strip_worker_and_celery_from_name(name: str) -> str:
    """Return a name without the words "worker" and "celery"."""
    words = [word for word in name.split("-") if word not in ("worker", "celery")]
    return "-".join(words) or "etl"
