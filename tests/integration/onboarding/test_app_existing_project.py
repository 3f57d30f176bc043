"""An existing Celery project, adopted and run with `celery -A`."""

from celery import Celery

import celeriac
from celeriac.deadletters import letter_from_message
from support.waiting import eventually

PROJ = """\
import celery
from celery import Celery

import celeriac

class Settings:
    task_routes = {"proj.urgent": "high"}
    include = ["proj_tasks"]

app = Celery("proj")
app.config_from_object(Settings)
celeriac.adopt(app)

class Own(celery.Task):
    pass

@app.task(base=Own, name="proj.own")
def own():
    raise ConnectionError("away")

@app.task(name="proj.urgent")
def urgent():
    return "at once"
"""

TASKS = """\
from celery import shared_task

@shared_task(name="proj.shared")
def shared(x):
    return x
"""

PLAN = """\
[celeriac]
name = "shop"

[queues.default]
[queues.high]

[tasks."proj.own"]
retry = { limit = 1, backoff = "1ms", on = ["builtins.OSError"] }
"""


def test_adopted_project_runs_with_the_celery_command(project):
    made = project(plan=PLAN)
    made.write("proj.py", PROJ)
    made.write("proj_tasks.py", TASKS)
    options = ("-P", "solo", "-Q", "default,high", "-l", "INFO", "-n", "celery@shop")
    worker = made.start_celery("-A", "proj", "worker", *options)
    worker.wait_for_log("ready.")
    app = celeriac.adopt(Celery("test", set_as_current=False), made.folder / "celeriac.toml")

    assert app.send_task("proj.shared", (7,)).get(timeout=60) == 7
    sent = made.run("celery", "-A", "proj", "call", "proj.urgent", within=60).stdout.strip()
    assert app.AsyncResult(sent).get(timeout=60) == "at once"

    failed = app.send_task("proj.own")
    assert eventually(lambda: failed.state == "FAILURE")
    with app.connection_for_read() as connection:
        message = eventually(lambda: connection.default_channel.basic_get("celeriac.dead", no_ack=True))
    letter = letter_from_message(message)
    assert (letter.task, letter.attempts, letter.exception) == ("proj.own", 2, "builtins.ConnectionError")

    # With a destination, the command returns at the first reply instead of waiting for its whole timeout.
    ping = ("inspect", "ping", "--timeout", "60", "--destination", "celery@shop")
    inspected = made.run("celery", "-A", "proj", *ping, within=120)
    assert "pong" in inspected.stdout, inspected.stderr
