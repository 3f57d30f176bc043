"""Generating a project: what is refused, what is written, and that the example is what its template makes."""

import ast
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from ruamel.yaml import YAML

from celeriac.deploy import compose
from celeriac.deploy.units import writable_folders
from celeriac.errors import ScaffoldError
from celeriac.onboarding.scaffold import (
    TEMPLATES,
    TemplateOptions,
    default_celeriac_requirement,
    generate_project_from_template,
)
from celeriac.onboarding.scaffold import answers as catalogue
from celeriac.onboarding.scaffold.answers import (
    BROKERS,
    WORKER_TEMPLATES,
    read_copier_answers_file,
    validate_template_options,
)
from celeriac.onboarding.scaffold.files import TEMPLATES_FOLDER, render_project_files
from celeriac.origin import InstallSource
from celeriac.plan import check, check_container_readiness, read_plan
from celeriac.plan.extras import required_extras

EXAMPLE = Path(__file__).resolve().parents[4] / "examples" / "worker-celery-etl"
EVERY = [(template, broker) for template in TEMPLATES for broker in BROKERS]


def answers(
    template: str = "etl", broker: str = "sqlite", name: str | None = None, **more: str
) -> TemplateOptions:
    called = name or (f"worker-celery-{template}" if template in WORKER_TEMPLATES else "shop")
    return TemplateOptions(name=called, template=template, broker=broker, **more)


@pytest.mark.full(on=["sqlite", "postgres", "rabbitmq", "sqs"])
@pytest.mark.parametrize(("template", "broker"), EVERY)
def test_generated_project_has_valid_python_toml_and_plan(template, broker, tmp_path):
    files = generate_project_from_template(tmp_path / "project", answers(template, broker))
    for path in files:
        text = (tmp_path / "project" / path).read_text()
        assert "{%" not in text
        assert text == "" or (text.endswith("\n") and not text.endswith("\n\n")), path
        if path.endswith(".py"):
            ast.parse(text)
        if path.endswith(".toml"):
            tomllib.loads(text)
    assert read_plan(tmp_path / "project" / "celeriac.toml", environ={}).name == answers(template).name


def test_selected_broker_is_installed_and_named_in_env_example():
    redis, rabbitmq, sqlite, sqs = (
        render_project_files(answers(broker=broker)) for broker in ("redis", "rabbitmq", "sqlite", "sqs")
    )
    assert redis["requirements.txt"].startswith("celeriac[flower,postgres,redis]\n")
    assert rabbitmq["requirements.txt"].startswith("celeriac[flower,postgres,redis]\n")
    assert "\nCELERY_BROKER_URL=redis://" in redis[".env.example"]
    assert "\nCELERY_BROKER_URL=amqp://" in rabbitmq[".env.example"]
    assert "\nCELERY_BROKER_URL" not in sqlite[".env.example"]
    assert sqs["requirements.txt"].startswith("celeriac[sqs,postgres,redis]\n")
    assert "\nCELERY_BROKER_URL=sqs://\n" in sqs[".env.example"]
    assert "image: motoserver" in sqs[".github/workflows/ci.yml"]
    assert "image: redis" in redis[".github/workflows/ci.yml"]
    assert "services:" not in sqlite[".github/workflows/ci.yml"]


@pytest.mark.parametrize(
    ("celeriac", "line"),
    [
        ("celeriac>=0.1", "celeriac[flower,postgres,redis]>=0.1"),
        (
            "celeriac @ git+https://example.org/c.git",
            "celeriac[flower,postgres,redis] @ git+https://example.org/c.git",
        ),
        ("../..", "celeriac[flower,postgres,redis]"),
    ],
)
def test_celeriac_requirement_has_the_requested_source_and_project_extras(celeriac, line):
    assert render_project_files(answers(celeriac=celeriac))["requirements.txt"].splitlines()[0] == line


@pytest.mark.full(on=["sqlite", "postgres", "rabbitmq", "sqs"])
@pytest.mark.parametrize("broker", BROKERS)
@pytest.mark.parametrize("template", TEMPLATES)
def test_project_installs_the_extras_for_its_env_example(template, broker, tmp_path):
    generate_project_from_template(tmp_path, answers(template, broker))
    offered = re.findall(r"^#?([A-Z_]+)=(\S+)", (tmp_path / ".env.example").read_text(), re.MULTILINE)
    requirement = Requirement((tmp_path / "requirements.txt").read_text().splitlines()[0])
    for name, value in offered:
        plan = read_plan(tmp_path / "celeriac.toml", environ={name: value})
        assert {need.extra for need in required_extras(plan)} <= requirement.extras, name


@pytest.mark.parametrize("template", TEMPLATES)
def test_sqs_project_uses_no_setting_that_sqs_lacks(template, tmp_path):
    files = generate_project_from_template(tmp_path, answers(template, "sqs"))
    environ = {
        "CELERY_BROKER_URL": "sqs://",
        "CELERY_RESULT_BACKEND": "redis://h/1",
        "STATE_URL": "postgresql://h/d",
    }
    assert check(read_plan(tmp_path / "celeriac.toml", environ=environ)) == []
    told = {path for path in files if "flower" in (tmp_path / path).read_text().lower()}
    assert told == set()


@pytest.mark.slow
@pytest.mark.parametrize("template", WORKER_TEMPLATES)
def test_worker_project_passes_its_check_on_rabbitmq(template, project):
    worker = project(plan=None, tasks=None)
    generate_project_from_template(worker.folder, answers(template, "rabbitmq"))
    worker.environ.update(CELERY_BROKER_URL="amqp://127.0.0.1:1//", CELERIAC_COORDINATION="")
    checked = worker.celeriac("check", anew=True)
    assert checked.returncode == 0, checked.stderr


def test_a_checkout_is_installed_by_make_alone_so_that_an_image_needs_none():
    of_a_checkout, of_a_release = (
        render_project_files(answers(celeriac="../..")),
        render_project_files(answers(celeriac="celeriac>=0.1")),
    )
    assert 'pip wheel --no-deps --wheel-dir wheels "../.."' in of_a_checkout["Makefile"]
    assert "../.." not in of_a_release["Makefile"]
    assert not [line for line in of_a_checkout["requirements.txt"].splitlines() if line.startswith(".")]


@pytest.mark.parametrize("template", TEMPLATES)
def test_wheel_that_must_be_committed_is_not_ignored(template, tmp_path):
    generate_project_from_template(tmp_path, answers(template, celeriac="/srv/celeriac"))
    assert "commit its wheel" in (tmp_path / "Makefile").read_text()
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    asked = ["git", "check-ignore", "wheels/celeriac-0.1.0-py3-none-any.whl"]
    assert subprocess.run(asked, cwd=tmp_path, check=False).returncode == 1


@pytest.mark.parametrize("template", TEMPLATES)
def test_stopping_make_stops_its_command(template, tmp_path):
    generate_project_from_template(tmp_path, answers(template))
    python = tmp_path / "python"
    python.write_text('#!/bin/sh\necho "$@: $PPID"\n')
    python.chmod(0o755)
    make = subprocess.Popen(
        ["make", "--no-print-directory", f"PYTHON={python}", "up"],
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        text=True,
    )
    said, _ = make.communicate(timeout=30)
    # Its own child, with no shell between them that a signal would end alone.
    assert said.splitlines()[-1].endswith(f"celeriac up: {make.pid}")


@pytest.mark.parametrize("template", TEMPLATES)
def test_own_modules_are_not_looked_up_among_the_installed_packages(template, monkeypatch):
    monkeypatch.delattr("importlib.metadata.packages_distributions")
    assert "The app imports these too" not in render_project_files(answers(template))["Dockerfile"]


def test_an_image_has_git_where_celeriac_comes_from_a_repository():
    of_a_repository = render_project_files(answers(celeriac="celeriac @ git+https://git.example/c@ab12"))[
        "Dockerfile"
    ]
    assert of_a_repository.index("--yes git") < of_a_repository.index("RUN pip install")
    assert "--yes git" not in render_project_files(answers(celeriac="celeriac>=0.1"))["Dockerfile"]


@pytest.mark.parametrize("template", TEMPLATES)
def test_the_image_has_every_folder_that_its_plan_lets_containers_write_to(template, tmp_path):
    generate_project_from_template(tmp_path, answers(template, "redis"))
    plan = read_plan(tmp_path / "celeriac.toml", environ={})
    made = (tmp_path / "Dockerfile").read_text()
    assert "ENTRYPOINT" not in made  # the commands that are rendered begin with celeriac
    for folder in (".celeriac", *writable_folders(plan)):
        assert f"/app/{folder}" in re.search(r"chown -R 10001:10001 (.*)", made)[1].split()


def test_the_etl_worker_is_rendered_for_compose_under_the_names_people_know(tmp_path):
    generate_project_from_template(tmp_path, answers("etl", "redis"))
    text = compose.render(read_plan(tmp_path / "celeriac.toml", env="production", environ={}))
    services = YAML(typ="safe").load(text["compose.yaml"])["services"]
    assert {"worker", "worker-etl", "worker-api", "worker-ml", "beat", "flower", "redis"} <= services.keys()
    assert services["redis"]["image"] == "redis:7.4-alpine"
    assert services["beat"]["depends_on"] == {
        server: {"condition": "service_healthy"} for server in ("redis", "postgres")
    }


@pytest.mark.full(on=["sqlite", "postgres", "rabbitmq", "sqs"])
@pytest.mark.parametrize(("template", "broker"), EVERY)
def test_variables_of_the_project_code_reach_its_containers(template, broker, tmp_path):
    generate_project_from_template(tmp_path, answers(template, broker))
    environment = (
        "production" if "environments.production" in (tmp_path / "celeriac.toml").read_text() else None
    )
    plan = read_plan(tmp_path / "celeriac.toml", env=environment, environ={})
    assert check_container_readiness(plan) == []


def test_example_matches_its_template():
    """`python scripts/write_example.py` writes it anew, and `make render` there what it carries in deploy/."""
    tracked = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "."],
        cwd=EXAMPLE,
        capture_output=True,
        text=True,
        check=True,
    ).stdout.splitlines()
    files = [path for path in tracked if not path.startswith("deploy/")]
    assert {path: (EXAMPLE / path).read_text() for path in files} == render_project_files(
        read_copier_answers_file(EXAMPLE)[0]
    )


@pytest.mark.parametrize("template", TEMPLATES)
def test_every_template_has_instructions_whose_paths_exist(template):
    files = render_project_files(answers(template))
    paths = re.findall(r"^\| `(\S+)` \|", files["AGENTS.md"], re.MULTILINE)
    assert paths
    assert [path for path in paths if not any(name.startswith(path) for name in files)] == []


def test_the_etl_template_has_the_layout_that_people_know():
    expected = {
        *(f"src/{each}.py" for each in ("celery_app", "config")),
        *(f"src/tasks/{each}_tasks.py" for each in ("etl", "ml", "report")),
        *(f"src/workflows/{each}_pipeline.py" for each in ("data", "ml")),
        *(f"src/utils/{each}.py" for each in ("logger", "metrics")),
        *("tests/test_tasks.py", "tests/test_workflows.py", ".env.example", "Dockerfile", "README.md"),
        *(".github/instructions/service-worker-celery.instructions.md", "AGENTS.md"),
        ".github/prompts/scaffold-worker-celery-service.md",
    }
    assert expected <= render_project_files(answers()).keys()


@pytest.mark.parametrize(
    ("wrong", "code", "fix"),
    [
        (answers("elt"), "NEW-001", 'write "etl"'),
        (answers(broker="rabitmq"), "NEW-002", 'write "rabbitmq"'),
        (answers(name="Worker"), "NEW-003", None),
        (answers(name="worker-celery-../x"), "NEW-003", None),
        (answers(name="worker-celery-"), "NEW-003", None),
        (answers(name="worker-celery-" + "x" * 60), "NEW-003", None),
        (answers(name="sales"), "NEW-004", 'write "worker-celery-sales"'),
        (answers(name="celery-worker-sales"), "NEW-004", 'write "worker-celery-sales"'),
    ],
)
def test_invalid_answer_is_rejected_with_a_code_and_a_fix(wrong, code, fix):
    with pytest.raises(ScaffoldError) as refused:
        validate_template_options(wrong)
    assert refused.value.code == code
    assert fix is None or refused.value.fix == fix


def test_nonempty_folder_is_not_modified(tmp_path):
    (tmp_path / "mine.txt").write_text("mine")
    for folder in (tmp_path, tmp_path / "mine.txt"):
        with pytest.raises(ScaffoldError) as refused:
            generate_project_from_template(folder, answers())
        assert refused.value.code == "NEW-006"
    assert [path.name for path in tmp_path.iterdir()] == ["mine.txt"]


def test_folder_that_cannot_be_created_is_reported(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(ScaffoldError) as refused:
        generate_project_from_template(tmp_path / "file" / "project", answers())
    assert refused.value.code == "NEW-007"


def test_the_answers_can_be_read_back(tmp_path):
    said = answers("etl", "redis", celeriac=default_celeriac_requirement())
    files = generate_project_from_template(tmp_path, said)
    read, digests = read_copier_answers_file(tmp_path)
    assert read == said
    assert sorted([*digests, ".copier-answers.yml"]) == files


def test_every_file_of_a_template_is_a_template():
    for path in TEMPLATES_FOLDER.rglob("*"):
        inside = path.relative_to(TEMPLATES_FOLDER)
        if path.is_file() and inside.parts[0] in TEMPLATES:
            # A .gitignore or a conftest.py under its own name would be at work here.
            assert path.suffix == ".jinja", inside


def new(*arguments: str, folder: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "celeriac", "new", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def test_command_creates_a_project_and_prints_the_next_steps(tmp_path):
    ended = new("worker-celery-sales", "--template", "etl", "--broker", "redis", folder=tmp_path)
    assert ended.returncode == 0, ended.stderr
    assert "cd worker-celery-sales\n  make demo" in ended.stdout
    assert read_copier_answers_file(tmp_path / "worker-celery-sales")[0].broker == "redis"


def test_name_that_is_a_templates_selects_it(tmp_path):
    ended = new("worker-celery-ml", folder=tmp_path)
    assert ended.returncode == 0, ended.stderr
    assert read_copier_answers_file(tmp_path / "worker-celery-ml")[0].template == "ml"
    assert "UP-030" in new("worker-celery-sales", folder=tmp_path).stderr


@pytest.mark.parametrize("template", TEMPLATES)
@pytest.mark.full
@pytest.mark.slow
def test_new_project_renders_without_force_or_warnings(template, tmp_path):
    said = answers(template, celeriac=default_celeriac_requirement())
    generate_project_from_template(tmp_path, said)

    def render(*arguments: str) -> tuple[int, str]:
        command = [sys.executable, "-m", "celeriac", "render", *arguments, "--output", "."]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        return done.returncode, done.stderr

    assert render("dockerfile", "--diff") == (0, "")
    assert render("compose") == (0, "")
    generated = (tmp_path / "Dockerfile").read_text()
    with (tmp_path / "celeriac.toml").open("a") as plan:
        plan.write('[environments.staging.deploy]\nwritable = ["cache"]\n')
    (tmp_path / "Dockerfile").write_text(f"{generated}USER root\n")
    assert "DEPLOY-002" in render("dockerfile")[1]
    (tmp_path / "Dockerfile").write_text(generated)
    assert render("dockerfile") == (0, "")
    assert "/app/cache" in (tmp_path / "Dockerfile").read_text()


def test_command_lists_the_templates_if_none_is_given(tmp_path):
    ended = new("shop", folder=tmp_path)
    assert ended.returncode == 2
    for template in TEMPLATES:
        assert template in ended.stderr


def test_a_wrong_name_ends_the_command_with_its_code(tmp_path):
    ended = new("sales", "--template", "etl", folder=tmp_path)
    assert ended.returncode == 2
    assert ended.stderr.startswith("NEW-004")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("found", "required"),
    [
        (InstallSource("index", "0.9.0"), "celeriac>=0.9.0"),
        (
            InstallSource("url", "0.9.0", "git+https://git.example/c@ab12"),
            "celeriac @ git+https://git.example/c@ab12",
        ),
        (InstallSource("file", "0.9.0", "file:///tmp/my%20wheels/c.whl#sha256=ab"), "/tmp/my wheels/c.whl"),
        (InstallSource("folder", "0.9.0", "file:///srv/celeriac"), "/srv/celeriac"),
    ],
)
def test_a_project_installs_the_celeriac_that_made_it(found, required, monkeypatch):
    monkeypatch.setattr(catalogue, "read_install_source", lambda: found)
    assert default_celeriac_requirement() == required


@pytest.mark.parametrize("template", ["django", "showcase"])
def test_image_of_a_site_names_its_django_settings(template):
    assert (
        " DJANGO_SETTINGS_MODULE=config.settings\n" in render_project_files(answers(template))["Dockerfile"]
    )
