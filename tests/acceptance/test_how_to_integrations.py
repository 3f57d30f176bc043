"""The how-to pages of the integrations work as they are written: their tests inline, their workers for real."""

import json
import re
import sys
from pathlib import Path

import pytest

HOW_TO = Path(__file__).resolve().parents[2] / "docs" / "how-to"
_FILE = re.compile(r"^`([\w./]+)`[^\n]*:\n\n```\w+\n(.*?)^```", re.MULTILINE | re.DOTALL)


def page(name):
    return (HOW_TO / f"{name}.md").read_text()


def written(project, text):
    """Make a project of the files that a text shows."""
    made = project()
    (made.folder / "shop_tasks.py").unlink()
    shown = _FILE.findall(text)
    for name, content in shown:
        if name != "settings.py":
            made.write(name, content)
    return made, dict(shown)


def pass_their_own_tests(made, count):
    # The disabled plugins take seconds to import.
    plugins = ("-p", "no:cacheprovider", "-p", "no:celery", "-p", "no:docker_tools")
    done = made.run(sys.executable, "-m", "pytest", *plugins, "test_shop.py", within=100)
    assert f"{count} passed" in done.stdout, done.stdout + done.stderr


def asked(made, code):
    done = made.run(sys.executable, "-c", code, within=60)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.slow
def test_code_samples_of_the_workflow_page_run(project):
    made, _ = written(project, page("workflows"))
    made.write("celeriac.toml", '[celeriac]\nimports = ["shop"]\n')
    pass_their_own_tests(made, 1)


@pytest.mark.full
def test_code_samples_of_the_testing_page_run(project):
    made, _ = written(project, page("testing"))
    pass_their_own_tests(made, 7)


@pytest.mark.full
def test_flask_code_samples_run(project):
    made, _ = written(project, page("flask"))
    pass_their_own_tests(made, 1)
    up = made.start("flask", "--app", "shop", "celeriac", "up")
    up.wait_for_log("ready: ", within=60)
    value = asked(
        made,
        "import json, shop\n"
        "app = shop.create_app()\n"
        "task = app.test_client().get('/greet/Ada').json['task']\n"
        "print(json.dumps(app.extensions['celery'].AsyncResult(task).get(timeout=60)))",
    )
    assert value == "Hello Ada"


@pytest.mark.full
def test_fastapi_code_samples_run(project):
    made, _ = written(project, page("fastapi"))
    pass_their_own_tests(made, 1)
    plain = re.findall(r"```python\n(from celeriac.integrations.asgi.*?)```", page("fastapi"), re.DOTALL)
    made.write("plain.py", plain[0])
    up = made.start_celeriac("up")
    up.wait_for_log("ready: ", within=60)
    answers = asked(
        made,
        "import json, shop_web, plain\n"
        "from fastapi.testclient import TestClient\n"
        "with TestClient(shop_web.app) as web, TestClient(plain.app) as other:\n"
        "    print(json.dumps([web.post('/add/2/3').json()['sum'], web.get('/health/celery').json()['workers'],\n"
        "                      other.get('/add').json(), other.get('/health/ready').json()['ready']]))",
    )
    assert answers == [5, 1, 5, True]


@pytest.mark.full
def test_django_code_samples_run(project):
    made, shown = written(project, page("django"))
    assert made.run("django-admin", "startproject", "mysite", ".").returncode == 0
    made.write("shop/__init__.py", "")
    settings = made.folder / "mysite" / "settings.py"
    settings.write_text(settings.read_text() + shown["settings.py"] + "INSTALLED_APPS += ['shop']\n")
    made.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
    migrated = made.run(sys.executable, "manage.py", "migrate", "-v", "0", within=60)
    assert migrated.returncode == 0, migrated.stderr
    up = made.start(sys.executable, "manage.py", "celeriac", "up")
    up.wait_for_log("ready: ", within=60)
    value = asked(
        made,
        "import django, json\n"
        "django.setup()\n"
        "from shop.tasks import pay\n"
        "print(json.dumps(pay.delay(7).get(timeout=60)))",
    )
    assert value == "paid 7"
