"""The plan's schedules under scheduler classes that keep them in a store of their own."""

import json
from collections.abc import Callable

import pytest
from redis import Redis

from servers.redis_server import RedisServer
from support.project import Project

PLAN = """\
[celeriac]
name = "shop"
app = "shop_celery:app"
broker = "{broker}"

[queues.default]

[pools.web]
queues = ["default"]

[schedules.often]
task = "shop.note"
every = "1s"
args = [7]

[schedules.daily]
task = "shop.note"
cron = "30 9 * * mon-fri"

[schedules.elsewhere]
task = "shop.note"
cron = "30 9 * * mon-fri"
timezone = "Europe/Berlin"

[schedules.once]
task = "shop.note"
at = "2099-12-24T18:00"
"""

APP = """\
from celery import Celery

app = Celery("shop")
app.conf.beat_scheduler = "{scheduler}"
app.conf.redbeat_redis_url = "{redbeat}"

@app.task(name="shop.note")
def note(*args):
    pass
"""


@pytest.mark.full
def test_redbeat_sends_the_schedules_of_the_plan(
    project: Callable[..., Project], redis_server: RedisServer, eventually: Callable[..., object]
) -> None:
    redis_server.flush()
    made: Project = project(plan=PLAN.format(broker=redis_server.database(3)))
    made.write(
        "shop_celery.py", APP.format(scheduler="redbeat.RedBeatScheduler", redbeat=redis_server.database(4))
    )
    beat = made.start_celeriac("beat")
    with Redis.from_url(redis_server.database(3)) as queues, Redis.from_url(redis_server.database(4)) as kept:
        eventually(lambda: queues.llen("default") >= 2, within=60.0)
        assert json.loads(queues.lrange("default", 0, 0)[0])["headers"]["argsrepr"] == "[7]"
        stored = {
            name: json.loads(kept.hget(f"redbeat:{name}", "definition") or "{}")
            for name in ("often", "daily")
        }
        assert stored["often"]["schedule"] == {"__type__": "interval", "every": 1.0, "relative": False}
        assert (stored["daily"]["schedule"]["hour"], stored["daily"]["schedule"]["day_of_week"]) == (
            "9",
            "mon-fri",
        )
        assert not kept.exists("redbeat:once", "redbeat:elsewhere")
    assert 'schedule once will not run: redbeat.RedBeatScheduler does not support its "at"' in beat.log
    assert (
        'schedule elsewhere will not run: redbeat.RedBeatScheduler does not support its "timezone"'
        in beat.log
    )
    assert beat.stop() == 0, beat.log


SETTINGS = """\
SECRET_KEY = "of a test"
USE_TZ = True
INSTALLED_APPS = ["django.contrib.contenttypes", "django_celery_beat"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db", "OPTIONS": {"timeout": 10}}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
"""

ROWS = """\
import json, django
django.setup()
from django_celery_beat.models import PeriodicTask
rows = PeriodicTask.objects.select_related("crontab", "interval")
print(json.dumps({row.name: str(row.schedule and (row.crontab or row.interval)) for row in rows}))
"""


@pytest.mark.full
def test_the_scheduler_of_django_celery_beat_sends_the_schedules_of_the_plan(
    project: Callable[..., Project],
) -> None:
    made: Project = project(plan=PLAN.format(broker="sqlite:///.celeriac/broker.db"))
    made.environ["DJANGO_SETTINGS_MODULE"] = "site_settings"
    made.write("site_settings.py", SETTINGS)
    made.write(
        "shop_celery.py",
        APP.format(scheduler="celery.beat:PersistentScheduler", redbeat="")
        + "\nimport celeriac\nceleriac.adopt(app)\n",
    )
    assert made.run("python", "-m", "django", "migrate").returncode == 0
    beat = made.start_celery("-A", "shop_celery", "beat", "-S", "django", "-l", "INFO")
    beat.wait_for_log("Sending due task often (shop.note)")
    rows = json.loads(made.run("python", "-c", ROWS).stdout)
    assert rows["often"] == "every second"
    assert rows["daily"].endswith("UTC")
    assert rows["elsewhere"].endswith("Europe/Berlin")
    assert beat.stop() == 0, beat.log
