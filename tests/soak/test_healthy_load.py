"""Healthy mixed load with periodic bursts and two rolling deploys raises no alarm, and notifies nobody.

An alarm is an incident that `celeriac doctor` counts as a problem or as a change to review. Other advice and skipped
rules are printed too; pass `-s` to see them as they occur.
"""

import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

import celeriac
from celeriac.doctor import run_rules
from celeriac.records.activity import COARSE, Activity, ActivityStore
from celeriac.runtime import System, find_runtime
from servers.http_receiver import running_http_receiver
from servers.redis_server import running_redis
from support.soak import scaled

DURATION_S = max(scaled(3_600), 240)
CHECK_EVERY_S = 15
WORKLOAD = Path(__file__).with_name("healthy_workload.py")
PLAN = """
[celeriac]
name = "shop"
imports = ["healthy_workload"]
broker = "{broker}"

[queues.default]
max_wait = "1m"

[pools.web]
queues = ["default"]
replicas = 2
concurrency = 3
grace = "3m"  # Longer than the longest export.

[tasks.newsletter]
rate = "60/m"

[schedules.tick]
task = "tick"
every = "20s"

[schedules.digests]
task = "fan_out"
every = "2m"

[records]

[alerts]
notify = ["http://127.0.0.1:{port}/hook"]
heartbeat = "http://127.0.0.1:{port}/heartbeat"
"""


@pytest.mark.soak
@pytest.mark.timeout(DURATION_S + 900)
def test_healthy_load_with_two_deploys_raises_no_alarm(project, tmp_path_factory, record_property):
    with (
        running_redis(tmp_path_factory.mktemp("redis")) as redis,
        running_http_receiver() as receiver,
        closing(project(plan=PLAN.format(broker=redis.url, port=receiver.port))) as shop,
    ):
        shop.write(WORKLOAD.name, WORKLOAD.read_text())
        shop.start_celeriac("up").wait_for_log("ready:", within=300)
        sender = shop.start(sys.executable, "-c", "import healthy_workload; healthy_workload.send_calls()")
        with closing(celeriac.create_app(shop.folder / "celeriac.toml")) as app:
            app.loader.import_default_modules()
            plan, began_at = find_runtime(app).plan, time.monotonic()
            alarms, sent, deploys, complete, advised = [], [], [], [], set()

            def say(text: str) -> str:
                line = f"{time.strftime('%H:%M:%S')} +{time.monotonic() - began_at:.0f}s {text}"
                print(line, flush=True)
                return line

            while time.monotonic() < began_at + DURATION_S or len(deploys) < 2 or deploys[-1].is_running():
                is_due = time.monotonic() >= began_at + DURATION_S * (len(deploys) + 1) / 3
                if is_due and len(deploys) < 2 and not any(each.is_running() for each in deploys):
                    shop.write(WORKLOAD.name, f"{WORKLOAD.read_text()}\nRELEASE = {len(deploys)}\n")
                    deploys.append(shop.start_celeriac("restart"))
                    say(f"deploy {len(deploys)}")
                time.sleep(CHECK_EVERY_S)
                for message in receiver.bodies("/hook")[len(sent) :]:
                    sent.append(say(f"NOTIFIED {message.decode()}"))
                report = run_rules(System.loaded(plan, app))
                if skipped := (*report.unjudged, *report.disabled):
                    say(f"not checked: {', '.join(each.rule for each in skipped)}: {skipped[0].why}")
                complete.append(not skipped)
                for incident in report.incidents:
                    text = "; ".join(
                        f"{it.code} {it.at}: {it.message}" for it in (incident.cause, *incident.related)
                    )
                    if incident.needs_attention or incident.needs_review:
                        alarms.append(say(f"ALARM ({incident.level}) {text}"))
                    elif incident.id not in advised:
                        advised.add(incident.id)
                        say(f"advice {text}")
        assert sender.is_running(), sender.log
        assert [each.wait() for each in deploys] == [0, 0], [each.log for each in deploys]

    with closing(ActivityStore(plan.state, plan.folder)) as store:
        rows = store.series(COARSE)
    total = Activity.total(row.activity for row in rows)
    figures = {
        "checks": len(complete),
        "complete_checks": sum(complete),
        "alarms": len(alarms),
        "notifications": len(receiver.bodies("/hook")),
        "heartbeats": len(receiver.bodies("/heartbeat")),
        "succeeded": total.succeeded,
        "retried": total.retried,
    }
    for name, value in figures.items():
        record_property(name, value)
    say(str(figures))
    assert receiver.bodies("/hook") == []
    assert alarms == []
    # Silence proves nothing unless the load and the checks have run.
    assert figures["heartbeats"] >= DURATION_S / 60
    assert sum(complete) >= 0.8 * len(complete)
    assert {row.task for row in rows if row.activity.succeeded} >= {
        "order",
        "thumbnail",
        "webhook",
        "export",
        "newsletter",
        "tick",
        "digest",
    }
    assert len({row.release for row in rows if row.release}) == 3
