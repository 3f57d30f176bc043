"""A Django site that is generated for PostgreSQL keeps its rows and its tasks in that one database."""

import json
import sys

import psycopg
import pytest

from celeriac.onboarding.scaffold import TemplateOptions, generate_project_from_template
from servers.redis_server import free_port
from support.project import Project

POST_TWICE = """
from django.db import transaction
from django.test import Client

def post():
    Client(HTTP_HOST="localhost").post("/documents", {"text": "to be"}, content_type="application/json")

with transaction.atomic():
    post()
    transaction.set_rollback(True)
# A task that was only sent after the commit would be lost with this exit.
with transaction.atomic():
    transaction.on_commit(lambda: __import__("os")._exit(0))
    post()
"""


@pytest.fixture(params=["django", pytest.param("showcase", marks=pytest.mark.full)])
def site(request, tmp_path, postgres_server):
    options = TemplateOptions(name="shop", template=request.param, broker="postgres")
    generate_project_from_template(tmp_path / "shop", options)
    ports = {f"{name}_ADDRESS": f"127.0.0.1:{free_port()}" for name in ("METRICS", "FLOWER")}
    made = Project(tmp_path / "shop", environ=ports)
    made.environ.pop("DATABASE_URL", None)
    made.url = postgres_server.new_database()
    made.write(".env", f"{(made.folder / '.env.example').read_text()}DATABASE_URL={made.url}\n")
    yield made
    made.close()


def succeed(site, *command):
    done = site.run(*command, within=280)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.full
def test_task_is_committed_with_its_document(site):
    succeed(site, sys.executable, "manage.py", "migrate")
    succeed(site, sys.executable, "manage.py", "shell", "-c", POST_TWICE)
    queues = json.loads(succeed(site, sys.executable, "manage.py", "celeriac", "queues", "--json"))["queues"]
    assert sum(queue["ready"] for queue in queues) == 1
    with psycopg.connect(site.url) as database:
        assert database.execute("SELECT count(*) FROM documents_document").fetchone() == (1,)
    assert not list(site.folder.rglob("*.db"))
