"""`manage.py celery_tutorial`: the tutorial on a Django project's own plan, with its own tasks."""

import re

import pytest

from applications.django_site import DjangoSite

PLAN = """\
[celeriac]
name = "site"
broker = "{broker}"

[queues.light]
[queues.heavy]

[pools.light]
queues = ["light"]
executor = "solo"
[pools.heavy]
queues = ["heavy"]
concurrency = 1

[tasks."shop.light_task"]
queue = "light"
[tasks."shop.heavy_task"]
queue = "heavy"
retry = {{ limit = 2, backoff = "100ms", jitter = false }}

[schedules.yearly]
task = "shop.light_task"
cron = "0 0 1 1 *"

[records]
"""

TASKS = """\
import time

from celery import shared_task


@shared_task(name="shop.light_task")
def light_task(name="an order"):
    from shop.models import Order

    return Order.objects.create(name=str(name)).pk


@shared_task(name="shop.heavy_task")
def heavy_task(seconds):
    ends_at = time.monotonic() + float(seconds)
    while time.monotonic() < ends_at:
        pass
    return seconds
"""

ASKING = """

@shared_task(name="shop.ask", autoretry_for=(OSError,), default_retry_delay=0.2)
def ask(url):
    from urllib.request import urlopen

    return urlopen(url, timeout=60).read().decode()
"""

CAST = """
CELERIAC_TUTORIAL = {
    "heavy_args": [0.1],
    "long_args": [5],
    "failing_args": ["soon"],
    "mended": [0.1],
    "schedule": "yearly",
    "chains": 5,
}
"""


@pytest.fixture
def site_on(project):
    """Make a site on a broker, with the parts of its tutorial named in its settings."""

    def make(broker: str = "sqlite:///.celeriac/broker.db", roles: str = CAST) -> DjangoSite:
        made = project(plan=PLAN.format(broker=broker))
        site = DjangoSite(made, settings=roles)
        made.write("shop/tasks.py", TASKS)
        made.environ["COLUMNS"] = "80"
        return site

    return make


@pytest.fixture(params=["redis", "rabbitmq"])
def broker(request):
    server = request.getfixturevalue(f"{request.param}_server")
    if request.param == "rabbitmq":
        return server.new_vhost()
    server.flush()
    return server.database(11)


@pytest.mark.timeout(420)
@pytest.mark.full
def test_tutorial_runs_with_the_projects_own_tasks_and_broker(site_on, broker):
    site = site_on(broker)
    site.migrate()
    done = site.manage("celery_tutorial", "--no-input", "--chains", "6", within=300)
    assert done.returncode == 0, done.stdout + done.stderr
    told = " ".join(done.stdout.split())
    assert "Skipped: this step needs a task that succeeds after a retry" in told
    assert "12 tasks succeeded" in told
    assert "1 dead letter: failed after 3 attempts" in told
    assert "its dead letter is marked replayed" in told
    assert "the task started 2 times and was not lost" in told
    assert "celeriac schedule run yearly" in told
    assert ("port 15672" in told) == broker.startswith("amqp")
    sent, well = map(int, re.search(r"(\d+) tasks were sent, (\d+) succeeded, 0 were lost", told).groups())
    # The first task, a chain, six chains, the letter's, the killed one (again if it ended before it was seen to run),
    # the schedule's.
    assert sent == well
    assert 18 <= sent <= 20
    # The light ones: alone, seven in chains, by the schedule.
    assert site.ask("from shop.models import Order; answer = Order.objects.count()") == 9


@pytest.mark.timeout(420)
@pytest.mark.full
def test_tutorial_provides_a_service_and_a_schedule_if_the_project_has_none(site_on):
    site = site_on(
        roles="CELERIAC_TUTORIAL = {'heavy_args': [0.1], 'flaky': 'ask', 'flaky_args': ['SERVICE']}"
    )
    site.project.write("shop/tasks.py", TASKS + ASKING)
    site.migrate()
    done = site.manage("celery_tutorial", "--no-input", "--step", "retry", "--step", "schedule", within=300)
    assert done.returncode == 0, done.stdout + done.stderr
    told = " ".join(done.stdout.split())
    assert "it ran 3 times; the service received 3 calls" in told
    assert "3 slots, 3 tasks, all of them succeeded" in told
    left = "from django_celery_beat.models import IntervalSchedule, PeriodicTask\n"
    assert site.ask(f"{left}answer = [IntervalSchedule.objects.count(), PeriodicTask.objects.count()]") == [
        0,
        0,
    ]


@pytest.mark.full
def test_tutorial_refuses_a_queue_with_other_workers(site_on, eventually):
    site = site_on()
    site.migrate()
    worker = site.project.start_celeriac("worker", "heavy", "-A", "celeriac.integrations.django.celery:app")
    worker.wait_for_log("ready", within=60)
    # Its slot subscribes to the queue after that line.
    eventually(lambda: site.project.celeriac("probe", "--ready").returncode == 0)
    done = site.manage("celery_tutorial", "--no-input")
    assert done.returncode == 1
    assert "TUTOR-005 queue heavy has other workers (1)" in done.stderr
    assert not done.stdout.count("✓")


@pytest.mark.full
def test_tutorial_refuses_a_queue_with_messages(site_on):
    site = site_on()
    site.migrate()
    site.ask("from shop.tasks import light_task; light_task.delay(); answer = 1")
    done = site.manage("celery_tutorial", "--no-input", "--step", "baseline")
    assert done.returncode == 1
    assert "TUTOR-006 queue light has messages (1)" in done.stderr


@pytest.mark.parametrize(
    ("roles", "options", "code", "fix"),
    [
        ("CELERIAC_TUTORIAL = {'hevy': 'x'}", [], "TUTOR-020", "known: light, light_args, heavy"),
        ("", ["--heavy", "shop.hevy_task"], "TUTOR-021", "known: shop.heavy_task, shop.light_task"),
        ("", ["--heavy-args", "5"], "", "is not a JSON list of arguments, such as '[5]'"),
        ("", ["--step", "killd"], "TUTOR-002", 'write "killed"'),
        ("", ["--chains", "0"], "TUTOR-020", "known: 1 to 500"),
        ("", [], "TUTOR-024", "heavy_args"),
    ],
    ids=[
        "unknown-setting",
        "unknown-task",
        "bad-arguments",
        "unknown-step",
        "no-chains",
        "missing-arguments",
    ],
)
@pytest.mark.full
def test_invalid_tutorial_settings_are_explained(site_on, roles, options, code, fix):
    site = site_on(roles=roles)
    done = site.manage("celery_tutorial", "--no-input", *options)
    assert done.returncode != 0
    assert code in done.stderr
    assert fix in done.stderr
    assert "Traceback" not in done.stderr
