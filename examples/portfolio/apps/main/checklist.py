"""Ten checks of the site's background tasks, which run against the live services."""

import os
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from io import StringIO

from celeriac import Operator, Plan
from celeriac.errors import redacted
from celery import current_app
from django.conf import settings
from django.core.management import call_command
from django.db import connection
from django.db.migrations.executor import MigrationExecutor
from django_celery_beat.models import IntervalSchedule, PeriodicTask

from apps.main import tasks
from apps.main.models import Project, UserAction

WITHIN_S = 60.0
QUEUES = {
    "send_notification": "high_priority",
    "process_user_action": "high_priority",
    "update_analytics": "default",
    "cleanup_temp_files": "default",
    "health_check": "default",
    "generate_reports": "low_priority",
    "backup_data": "low_priority",
}


class Missing(Exception):
    """A check failed."""


class FellBack(Exception):
    """A check passed only by using a fallback."""


def broker_answers() -> str:
    """Redis connection established."""
    current_app.connection_for_write().ensure_connection(max_retries=1, timeout=5)
    broker = redacted(_plan().broker)
    if not broker.startswith("redis"):
        raise FellBack(f"no Redis; fell back to {broker}")
    return broker


def workers_run() -> str:
    """Celery workers start successfully."""

    def names() -> list[str]:
        found = sorted(name for reply in current_app.control.ping(timeout=1.0) for name in reply)
        pools = {name.partition("@")[0].rpartition("-")[0] for name in found}
        return found if pools >= set(_plan().pools) else []

    return ", ".join(_wait(names, "not every pool has a worker: python start_celery_services.py"))


def beat_sends() -> str:
    """Beat scheduler creates periodic tasks."""
    second, _ = IntervalSchedule.objects.get_or_create(every=1, period=IntervalSchedule.SECONDS)
    name = f"checklist {os.getpid()}"
    PeriodicTask.objects.create(
        name=name,
        task=tasks.health_check.name,
        interval=second,
        one_off=True,
        description="test_celery_setup.py",
    )
    try:
        _wait(lambda: PeriodicTask.objects.get(name=name).last_run_at, "beat is not sending it")
    finally:
        PeriodicTask.objects.filter(name=name).delete()
    return f"{PeriodicTask.objects.filter(enabled=True).count()} in the admin; one made just now was sent"


def flower_answers() -> str:
    """Flower monitoring accessible."""
    flower = _plan().flower
    if flower is None:
        raise Missing("the plan has no [flower]")
    url = f"http://{flower.address}/{flower.url_prefix}".rstrip("/")
    _wait(
        lambda: _answers(f"{url}/healthcheck"), f"nothing answers at {url}: python start_celery_services.py"
    )
    return url


def tasks_run_elsewhere() -> str:
    """Tasks execute asynchronously."""
    began = time.monotonic()
    result = tasks.update_analytics.delay()
    handed_over_s = time.monotonic() - began
    result.get(timeout=WITHIN_S)
    return (
        f"handed over in {handed_over_s * 1000:.0f} ms, done after {(time.monotonic() - began) * 1000:.0f} ms"
    )


def retries_work() -> str:
    """Task retry logic functions correctly."""
    project = Project.objects.first()
    if project is None:
        raise Missing("there is no project to act on: add one in the admin")
    action = UserAction.objects.create(kind=UserAction.Kind.UNLIKE, visitor="checklist", project=project)
    key = action.pk
    action.delete()
    result = tasks.process_user_action.delay(key)
    try:
        _wait(lambda: result.state == "RETRY", "a failing task was not retried")
        error = type(result.result).__name__
    finally:
        # Restore the action, so that the retry succeeds.
        action.pk = key
        action.save(force_insert=True)
    return f"{error}: a retry is scheduled"


def routes_hold() -> str:
    """Queue routing works as configured."""
    for name, queue in QUEUES.items():
        routed = current_app.amqp.router.route({}, getattr(tasks, name).name)["queue"].name
        if routed != queue:
            raise Missing(f"{name} goes to {routed}, not to {queue}")
    read: set[str] = set()
    deadline = time.monotonic() + WITHIN_S
    # Ask repeatedly, because a busy worker can miss the one second that `inspect` waits.
    while unread := set(QUEUES.values()) - read:
        if time.monotonic() > deadline:
            raise Missing(f"nobody reads {', '.join(sorted(unread))}")
        replies = current_app.control.inspect().active_queues() or {}
        read.update(queue["name"] for queues in replies.values() for queue in queues)
    return ", ".join(sorted(read))


def failures_are_kept() -> str:
    """Error handling and logging operational."""
    result = tasks.generate_reports.delay(["nonsense"])
    _wait(lambda: result.state == "FAILURE", "a task that should have failed did not")
    operator = Operator(current_app)
    letters = _wait(lambda: operator.dead_letters(task_id=result.id), "its dead letter was not recorded")
    ids = [letter.id for letter in letters]
    operator.discard(ids)
    log = settings.BASE_DIR / "logs/errors.log"
    _wait(lambda: log.exists() and result.id in log.read_text(), f"{log} does not mention it")
    return f"in {log.relative_to(settings.BASE_DIR)}, and stored as dead letter {ids[0][:8]}; discarded now"


def commands_work() -> str:
    """Management commands functional."""
    call_command("test_celery", task="notification", timeout=WITHIN_S, stdout=StringIO())
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    flower = subprocess.Popen(
        [sys.executable, "manage.py", "start_flower", f"--port={port}"],
        cwd=settings.BASE_DIR,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        _wait(
            lambda: _answers(f"http://127.0.0.1:{port}/healthcheck"), "manage.py start_flower does not answer"
        )
    finally:
        flower.send_signal(signal.SIGTERM)
        flower.wait(WITHIN_S)
    return "test_celery and start_flower work"


def migrations_applied() -> str:
    """Database migrations applied."""
    executor = MigrationExecutor(connection)
    waiting = executor.migration_plan(executor.loader.graph.leaf_nodes())
    if waiting:
        raise Missing(f"{len(waiting)} are not: python manage.py migrate")
    return f"{len(executor.loader.applied_migrations)} in {connection.display_name}"


# The checks run in this order. Each function's docstring is printed as its title.
ITEMS: tuple[Callable[[], str], ...] = (
    broker_answers,
    workers_run,
    beat_sends,
    flower_answers,
    tasks_run_elsewhere,
    retries_work,
    routes_hold,
    failures_are_kept,
    commands_work,
    migrations_applied,
)


def _plan() -> Plan:
    """Return the plan with the selected broker, which is known only after the app is configured."""
    assert current_app.conf.broker_url
    plan: Plan = current_app.celeriac.plan
    return plan


def _wait[Value](condition: Callable[[], Value], missing: str) -> Value:
    deadline = time.monotonic() + WITHIN_S
    while not (found := condition()):
        if time.monotonic() > deadline:
            raise Missing(missing)
        time.sleep(0.1)
    return found


def _answers(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=5):
            return True
    except urllib.error.HTTPError as error:
        return error.code == 401  # the server is up but requires a password
    except OSError:
        return False
