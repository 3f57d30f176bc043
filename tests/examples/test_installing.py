"""What users install first: Celeriac from each place it is had from, the commands of its pages, and each template."""

import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from celeriac.onboarding.scaffold import TEMPLATES, TemplateOptions, generate_project_from_template
from celeriac.onboarding.scaffold.answers import WORKER_TEMPLATES
from servers.redis_server import free_port
from support.project import Project

ROOT = Path(__file__).resolve().parents[2]
INSTALL = re.compile(r"## Quick start\n\n.*\n\n((?:    .*\n)+)")
QUICK_START = re.compile(r"## Quick start\n(.*?)\n## ", re.DOTALL)
NAMED = re.compile(r"`([\w.]+)`:\n\n```\w+\n(.*?)```", re.DOTALL)
WITHIN_S = 600.0
#: the template of a worker; a site's is run where Celeriac comes as a wheel, the others differ in what their tasks do
QUICK = "analytics"


def apart(folder: Path) -> Project:
    """Return a project that sees nothing of this environment's packages, and listens on ports of its own."""
    ports = {f"{each}_ADDRESS": f"127.0.0.1:{free_port()}" for each in ("METRICS", "FLOWER")}
    made = Project(folder, environ=ports)
    made.environ["PYTHONPATH"] = ""
    return made


@pytest.fixture(scope="module")
def sources(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """What is given to pip: the folder of a clone, its address on a server, and a wheel made of it."""
    folder = tmp_path_factory.mktemp("sources")
    clone = folder / "celeriac"
    subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
    command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", folder, clone]
    subprocess.run(command, check=True)
    wheel = next(folder.glob("celeriac-*.whl"))
    subprocess.run(["git", "update-server-info"], cwd=clone, check=True)
    port = free_port()
    serve = [
        sys.executable,
        "-m",
        "http.server",
        "--bind",
        "127.0.0.1",
        "--directory",
        str(folder),
        str(port),
    ]
    with subprocess.Popen(serve, stderr=subprocess.DEVNULL) as server:
        address = f"git+http://127.0.0.1:{port}/celeriac/.git"
        yield {"a clone": "../celeriac", "a git URL": address, "a wheel": str(wheel)}
        server.terminate()


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An environment of its own, with nothing in it: what a project needs, its requirements must say."""
    folder = tmp_path_factory.mktemp("environment")
    subprocess.run([sys.executable, "-m", "venv", folder], check=True)
    return folder / "bin" / "python"


@pytest.fixture(scope="module")
def types(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What mypy has found out about the packages that all projects use."""
    return tmp_path_factory.mktemp("types")


@pytest.fixture
def project(tmp_path: Path, types: Path) -> Iterator[Project]:
    """A folder for one, on ports of its own; nothing it starts outlives the test."""
    made = apart(tmp_path / "project")
    made.environ["MYPY_CACHE_DIR"] = str(types)
    yield made
    made.close()


@pytest.fixture
def beside_the_clone(sources: dict[str, str], tmp_path: Path) -> Iterator[Project]:
    """The folder that holds the clone, with nothing of this environment on its paths."""
    (tmp_path / "celeriac").symlink_to(Path(sources["a wheel"]).parent / "celeriac")
    made = apart(tmp_path)
    made.environ["PATH"] = made.environ["PATH"].partition(":")[2]
    yield made
    made.close()


@pytest.mark.parametrize(
    "source", [*(pytest.param(each, marks=pytest.mark.soak) for each in ("a clone", "a git URL")), "a wheel"]
)
def test_an_empty_environment_runs_every_command_that_the_pages_show(
    source: str, sources: dict[str, str], beside_the_clone: Project
) -> None:
    def typed(text: str) -> str:
        done = beside_the_clone.run("bash", "-ec", text, within=WITHIN_S)
        assert done.returncode == 0, f"{text}:\n{done.stdout}{done.stderr}"
        return done.stdout

    install = INSTALL.search((ROOT / "README.md").read_text())
    quick_start = QUICK_START.search((ROOT / "README.md").read_text())
    assert install is not None
    assert quick_start is not None
    typed(install[1].replace("../celeriac", shlex.quote(sources[source])))
    for name, text in NAMED.findall(quick_start[1]):
        beside_the_clone.write(f"shop/{name}", text)
    shop = "cd shop && . .venv/bin/activate && "
    up = beside_the_clone.start("bash", "-c", f"{shop} exec celeriac up")
    up.wait_for_log("ready: ")
    assert typed(f"{shop} seq 3 > orders.csv && celeriac send tasks.count_lines orders.csv --wait") == "3\n"
    typed(f"{shop} pip install 'celeriac[redis]' && python -c 'import redis'")
    up.signal(signal.SIGINT)
    assert up.wait() == 0

    typed(f"{shop} celeriac new site --template flask")
    # As an editor on Windows saves it.
    beside_the_clone.write("shop/site/.env", "\ufeffCELERY_BROKER_URL=sqlite:///.celeriac/other.db\r\n")
    if source != "a wheel":
        # What follows is the same for all, once a new project knows where this Celeriac came from.
        asked, named = {
            "a clone": ("Makefile", f'--wheel-dir wheels "{beside_the_clone.folder / "celeriac"}"'),
            "a git URL": ("requirements.txt", f" @ {sources[source]}@"),
        }[source]
        assert named in (beside_the_clone.folder / "shop/site" / asked).read_text()
        return
    typed(f"{shop} cd site && make check test demo")
    assert (beside_the_clone.folder / "shop/site/.celeriac/other.db").exists()


@pytest.mark.full
@pytest.mark.parametrize(
    ("template", "broker"),
    [
        *(
            pytest.param(each, "sqlite", marks=() if each == QUICK else pytest.mark.soak)
            for each in TEMPLATES
        ),
        ("django", "postgres"),
    ],
)
def test_a_new_project_installs_checks_tests_and_runs(
    template: str,
    broker: str,
    project: Project,
    python: Path,
    sources: dict[str, str],
    request: pytest.FixtureRequest,
) -> None:
    name = f"worker-celery-{template}" if template in WORKER_TEMPLATES else "shop"
    wheel = Path(sources["a wheel"]).as_uri()
    generate_project_from_template(
        project.folder,
        TemplateOptions(name=name, template=template, broker=broker, celeriac=f"celeriac @ {wheel}"),
    )
    variables = (project.folder / ".env.example").read_text()
    if broker == "postgres":
        variables += f"DATABASE_URL={request.getfixturevalue('postgres_url')}\n"
    project.write(".env", variables)
    install = (str(python), "-m", "pip", "install", "--quiet", "-r", "requirements-dev.txt")
    for command in (install, *(("make", f"PYTHON={python}", each) for each in ("check", "test", "demo"))):
        done = project.run(*command, within=WITHIN_S)
        assert done.returncode == 0, f"{command}:\n{done.stdout}{done.stderr}"
