"""The notifier: when incidents open and end, what their messages contain, and how they are delivered."""

import json
import math
import re
import time
from contextlib import closing
from urllib.parse import urlsplit

import httpx
import pytest
from msgspec.structs import replace

from applications.console import keep, letter, served
from celeriac.app import create_app
from celeriac.deploy.targets import read_plan_with_variable_defaults, render
from celeriac.doctor import DoctorReport, Finding
from celeriac.doctor.examination import SkippedRule
from celeriac.doctor.incidents import join_findings
from celeriac.doctor.muting import mute_incident, read_mutes, unmute_incident
from celeriac.doctor.notifying.delivery import deliver, describe_incident, describe_test, disarm_markup
from celeriac.doctor.notifying.notifier import Notifier
from celeriac.doctor.notifying.services import send_with_apprise
from celeriac.doctor.notifying.tracking import IncidentTracker
from celeriac.errors import AppError
from celeriac.plan import Plan, Pool, Queue, check, list_plan_processes
from celeriac.plan.tables.observing import Alerts
from celeriac.plan.tables.tasks import Records
from celeriac.records import FailureSummary
from celeriac.records.incidents import read_incidents, read_open_incidents
from celeriac.redaction import redacted
from celeriac.runtime import System, find_runtime
from servers.http_receiver import running_http_receiver
from servers.mail_receiver import running_mail_receiver
from servers.redis_server import free_port
from support.waiting import eventually

SHOP = {"queues": {"default": Queue()}, "pools": {"web": Pool(queues=("default",))}}


def finding(rule, **fields):
    defaults = {"level": "trouble", "title": rule, "at": rule, "message": "", "fix": "", "key": rule}
    return Finding(rule=rule, **(defaults | fields))


UNREAD, AWAY = finding("queue-unread", queues=("default",)), finding("broker-away")
STOPPED = finding("task-changed", signal="drop", task="mail", key="drop")
FAILING = finding("task-changed", signal="failures", task="mail", key="failures")
LETTERS = finding("letters-waiting", level="advice", task="mail", queues=("default",))


class Checks:
    """Feeds a tracker with one report every 30 s."""

    def __init__(self, **fields):
        self.plan, self.now = Plan(name="shop", **SHOP, **fields), 100_000.0
        self.tracker = IncidentTracker(System(self.plan))

    def run(self, count, *findings, dying=(), skipped=(), mutes=None):
        """Return the kind of each record, and whether it is open."""
        for _ in range(count):
            self.now += 30
            report = DoctorReport(
                findings=findings,
                incidents=join_findings(self.plan, findings, mutes or {}),
                unjudged=tuple(SkippedRule(code="", rule=rule, look="", why="") for rule in skipped),
                judged=1,
                took_s=0,
            )
            self.tracker.update(report, [self.group(*each) for each in dying], self.now)
        return [(each.kind, each.ended_at is None) for each in self.tracker.records.values()]

    def messages(self):
        """Return the messages of each record in turn."""
        records = self.tracker.records.values()
        return [describe_incident(self.plan, it, each.event) for it in records for each in it.notifications]

    def group(self, exception, at=None):
        return FailureSummary(
            id="f",
            letters=1,
            first_died_at=0,
            last_died_at=at or self.now,
            letter="l",
            reason="failed",
            task="mail",
            exception=exception,
            message="hush",
            queue="default",
        )


def test_advice_and_trouble_in_a_single_check_open_nothing():
    checks = Checks()
    assert checks.run(1, UNREAD) == checks.run(3) == checks.run(1, UNREAD) == []
    assert checks.run(5, replace(STOPPED, level="advice")) == []


def test_flapping_incident_opens_twice_and_ends_after_half_an_hour_of_quiet():
    checks = Checks()
    for _ in range(10):
        checks.run(2, UNREAD)
        records = checks.run(6)
    assert records == [("queue-unread", False), ("queue-unread", True)]
    assert checks.run(60) == [("queue-unread", False)] * 2


def test_tasks_that_fail_together_are_announced_once():
    checks, other = Checks(), replace(FAILING, task="bill", key="other")
    assert checks.run(3, FAILING, other) == [("failures", True)]
    assert [each.title for each in checks.tracker.records.values()] == ["task-changed, like 1 other task"]
    assert checks.run(3, other, FAILING, replace(FAILING, task="ship", key="later", since=900)) == [
        ("failures", True),
        ("failures", True),
    ]


def test_incident_does_not_end_while_its_rule_cannot_run():
    checks = Checks()
    checks.run(2, UNREAD)
    assert checks.run(9, AWAY, skipped=["queue-unread"]) == [("queue-unread", True), ("broker-away", True)]
    assert checks.run(3) == [("queue-unread", False), ("broker-away", False)]


@pytest.mark.parametrize(
    ("change", "minutes", "event"),
    [(STOPPED, 20, "ended"), (STOPPED, 30, "lapsed"), (FAILING, 60, "ended"), (FAILING, 178, "lapsed")],
)
def test_change_that_has_become_the_baseline_is_not_announced_as_a_recovery(change, minutes, event):
    checks = Checks()
    checks.run(2 * minutes, replace(change, since=checks.now))
    checks.run(3)
    [record] = checks.tracker.records.values()
    message = describe_incident(checks.plan, record, "ended")
    assert (message.event, "Ended" in message.text) == (event, event == "ended")
    assert describe_incident(checks.plan, record, "opened").event == "opened"


def test_new_cause_of_a_known_symptom_is_another_incident():
    checks = Checks()
    checks.run(2, STOPPED)
    assert checks.run(5, AWAY, STOPPED) == [("drop", True), ("broker-away", True)]


def test_second_queue_of_an_incident_gets_its_own_alert_once_the_first_has_recovered():
    checks = Checks()
    rare = replace(UNREAD, key="rare")
    checks.run(2, UNREAD)
    [record] = checks.tracker.records.values()
    record.keys |= {"rare"}  # One check has joined the two queues.
    assert checks.run(5, rare) == [("queue-unread", True)]
    assert checks.run(10, rare) == [("queue-unread", False), ("queue-unread", True)]


def test_symptom_becomes_an_incident_only_if_it_long_outlasts_its_cause():
    checks = Checks()
    checks.run(2, AWAY, STOPPED)
    assert checks.run(5, STOPPED) == [("broker-away", True)]
    assert checks.run(10, STOPPED) == [("broker-away", False), ("drop", True)]


@pytest.mark.parametrize("letters_first", [True, False])
def test_failing_task_and_its_dead_letters_are_one_incident(letters_first):
    checks = Checks()
    checks.run(2, LETTERS, dying=[["KeyError"]]) if letters_first else checks.run(2, FAILING)
    assert checks.run(20, FAILING, LETTERS, dying=[["KeyError"]]) == [("failures", True)]
    assert checks.run(200, LETTERS, dying=[["KeyError", checks.now]]) == [("failures", False)]


def test_dead_letters_are_reported_once_for_each_cause_unless_they_are_old():
    checks = Checks()
    dying = [["KeyError"], ["KeyError"], ["OSError"], ["TypeError", checks.now - 7200]]
    assert checks.run(20, LETTERS, dying=dying) == [("dead-letters", True)] * 2
    assert "hush" not in repr(checks.tracker.records)
    assert checks.run(2, FAILING, LETTERS, dying=dying)[2:] == [("failures", True)]


@pytest.fixture
def paged():
    return Checks(alerts=Alerts(notify=("http://127.0.0.1:1/",)))


def test_dead_letters_stay_open_until_they_are_resolved(paged):
    assert paged.run(500, LETTERS, dying=[["KeyError", paged.now]]) == [("dead-letters", True)]
    assert paged.run(9, skipped=["letters-waiting"]) == [("dead-letters", True)]
    paged.run(3, LETTERS, dying=[["OSError", 1.0]])
    start, end = paged.messages()
    assert (start.event, end.event) == ("opened", "ended")
    assert start.id != end.id
    assert start.occurrence == end.occurrence


def test_dead_letters_that_cannot_be_read_have_not_ended(paged):
    paged.run(2, LETTERS, dying=[["KeyError"]])
    for _ in range(9):
        paged.now += 30
        paged.tracker.update(DoctorReport(findings=(), unjudged=(), judged=1, took_s=0), None, paged.now)
    assert [each.event for each in paged.messages()] == ["opened"]


def test_dead_letter_after_a_quiet_hour_replaces_the_open_alert(paged):
    paged.run(200, LETTERS, dying=[["KeyError", paged.now]])
    paged.run(5, LETTERS, dying=[["KeyError", paged.now]])
    assert [each.event for each in paged.messages()] == ["opened", "lapsed", "opened"]


def test_end_of_failures_mentions_the_dead_letters_that_remain(paged):
    paged.run(4, FAILING, LETTERS, dying=[["KeyError"]])
    paged.run(4, LETTERS, dying=[["KeyError", paged.now]])
    assert "It has left 1 dead letter" in paged.messages()[1].text


def test_failure_rate_waits_five_minutes_and_does_not_repeat_an_alert_about_its_dead_letters():
    above = replace(FAILING, patience_s=300)
    checks = Checks()
    assert checks.run(10, above) == []
    assert checks.run(2, above) == [("failures", True)]
    assert Checks().run(40, above, LETTERS, dying=[["KeyError"]]) == [("dead-letters", True)]


def test_mute_of_dead_letters_does_not_cover_a_new_cause(system, hook):
    shop = system(**SHOP, alerts=Alerts(notify=(f"http://127.0.0.1:{hook.port}/hook",)))
    keep(shop.plan, letter(1), letter(2))
    [incident] = incidents = shop.examine("letters-waiting").incidents
    mute_incident(shop.plan, incidents, incident.id, "known", time.time() + 3600)
    keep(shop.plan, letter(3), letter(4, exception="OSError"))
    with start_notifier(shop, "letters-waiting") as notifier:
        notifier.check(), notifier.check()
        assert [json.loads(it)["title"][-9:] for it in hook.bodies("/hook")] == ["(OSError)"]
        unmute_incident(shop.plan, incident.id)
        notifier.check()
    assert (events(hook), read_mutes(shop.plan)) == (["opened", "opened"], {})


def test_mute_stops_applying_when_its_incident_spreads(system):
    shop = system(queues={"a": Queue(), "b": Queue()}, pools={"web": Pool(queues=("a", "b"))})
    shop.send("mail", "a")
    [incident] = incidents = shop.examine("queue-unread").incidents
    mute_incident(shop.plan, incidents, incident.id, "planned", time.time() + 3600)
    assert shop.examine("queue-unread").is_healthy
    shop.send("mail", "b")
    assert [(it.id, it.mute) for it in shop.examine("queue-unread").incidents] == [(incident.id, None)]


def test_import_error_is_announced_with_its_place_and_without_its_text(system):
    shop, checks = system(**SHOP), Checks()
    error = AppError("APP-011", "the app cannot be loaded: OSError: hush", at="shop.py:3", fix="fix the code")
    error.__cause__ = OSError("hush")
    shop.problems.append(error)
    checks.run(2, *shop.found("app-import"))
    [record] = checks.tracker.records.values()
    assert record.detail == "at shop.py:3, the app cannot be loaded: OSError"


@pytest.mark.full
def test_notifier_starts_again_when_its_app_can_be_imported(project, hook):
    shop = project(tasks="import os\nassert not os.path.exists('down')")
    plan = (shop.folder / "celeriac.toml").read_text()
    url = f"http://127.0.0.1:{hook.port}"
    shop.write("celeriac.toml", f'{plan}[alerts]\nnotify = ["{url}/hook"]\nheartbeat = "{url}/beat"')
    down = shop.write("down", "")
    up = shop.start_celeriac("up", "--only", "notifier")
    eventually(lambda: hook.bodies("/beat"), within=120)
    down.unlink()
    eventually(lambda: len(hook.bodies("/beat")) >= 3, within=240)
    assert events(hook) == []
    assert up.stop() == 0


@pytest.mark.parametrize(
    ("status", "retry_after", "wait_s"),
    [(400, "", math.inf), (429, "", 0), (429, "120", 120), (503, "soon", 0)],
)
def test_refusal_is_not_retried_like_an_outage(hook, status, retry_after, wait_s):
    hook.status, hook.retry_after = status, retry_after
    assert deliver(f"http://127.0.0.1:{hook.port}", describe_test(Plan(name="shop"))).retry_after_s == wait_s


def test_message_has_no_task_data_even_if_viewers_see_it():
    checks = Checks(records=Records(arguments="full"))
    quoting = {"quoted_error": "KeyError('hush')", "quoted_key": "hush", "commands": ("pause hush",)}
    checks.run(2, replace(FAILING, message="KeyError('hush') for \"hush\"", fix="do: pause hush", **quoting))
    [record] = checks.tracker.records.values()
    assert "hush" not in repr(record)
    text = describe_incident(checks.plan, replace(record, title="<!channel>"), "opened").text
    assert "KeyError" in text
    assert "<" not in text


@pytest.mark.parametrize(
    "text",
    [
        *("<!here>", "<@U1>", "@ann", "a@everyone", "&lt;!here&gt;", "[a](b)"),
        *("*a*", "_a_", "`a`", "~a~", "HTTPS://a.example"),
    ],
)
def test_markup_is_disarmed(text):
    assert disarm_markup(text) != text


def test_names_and_commands_are_intact():
    text = (
        'shop.send_mail and shop._sync on web-1@host (see [celeriac].broker): celeriac dead list --queue "a"'
    )
    assert disarm_markup(text) == text


@pytest.fixture
def hook():
    with running_http_receiver() as receiver:
        yield receiver


@pytest.fixture
def shop(system, hook):
    """A system with a task that no worker consumes."""
    url = f"http://127.0.0.1:{hook.port}"
    made = system(**SHOP, alerts=Alerts(notify=("", f"{url}/hook"), heartbeat=f"{url}/beat"))
    made.send("mail", "default")
    return made


def start_notifier(shop, rule="queue-unread"):
    notifier = Notifier(System.loaded(shop.plan, shop.app))
    notifier._examine = lambda: shop.examine(rule)
    return closing(notifier)


def events(hook):
    return [json.loads(body)["event"] for body in hook.bodies("/hook")]


def test_replicas_and_successors_send_one_start_and_one_end(shop, hook, monkeypatch):
    monkeypatch.setattr("celeriac.doctor.notifying.tracking.QUIET_S", 0)
    with start_notifier(shop) as leader, start_notifier(shop) as follower:
        for each in (leader, follower) * 3:
            each.check()
    assert len(hook.bodies("/beat")) == 3
    assert [labels[1:] for labels in read_open_incidents(shop.plan)] == [
        ("queue-unread", 'Queue "default" has no worker')
    ]
    with start_notifier(shop) as successor:
        successor.check(), successor.check()
        assert events(hook) == ["opened"]
        shop.read("default")
        for _ in range(3):
            successor.check()
    assert events(hook) == ["opened", "ended"]
    assert read_open_incidents(shop.plan) == []


def test_incident_that_a_follower_opened_during_an_outage_is_handed_to_the_leader(shop, hook, monkeypatch):
    with start_notifier(shop) as leader, start_notifier(shop) as follower:
        leader.check()
        with monkeypatch.context() as outage:
            outage.setattr("celeriac.doctor.notifying.notifier._try_store", lambda _, fallback: fallback)
            follower.check(), follower.check()
        assert (events(hook), read_incidents(shop.plan)) == (["opened"], [])
        follower.check(), leader.check()
    assert (events(hook), len(read_incidents(shop.plan))) == (["opened"], 1)


@pytest.mark.full
def test_outdated_follower_does_not_reopen_an_ended_incident(shop, hook, monkeypatch):
    with start_notifier(shop) as leader, start_notifier(shop) as follower:
        leader.check(), leader.check(), follower.check()
        shop.read("default")
        with monkeypatch.context() as hurried:
            hurried.setattr("celeriac.doctor.notifying.tracking.QUIET_S", 0)
            leader.check(), leader.check()
        with monkeypatch.context() as outage:
            outage.setattr("celeriac.doctor.notifying.notifier._try_store", lambda _, fallback: fallback)
            follower.check()
        follower.check()
    assert (events(hook), read_open_incidents(shop.plan)) == (["opened", "ended"], [])


def test_muted_incident_is_recorded_and_announced_when_its_mute_ends(shop, hook):
    [incident] = incidents = shop.examine("queue-unread").incidents
    mute_incident(shop.plan, incidents, incident.id, "planned", time.time() + 3600)
    with start_notifier(shop) as notifier:
        notifier.check(), notifier.check()
        assert [each.is_muted for each in read_incidents(shop.plan)] == [True]
        assert events(hook) == read_open_incidents(shop.plan) == []
        unmute_incident(shop.plan, incident.id)
        notifier.check()
    assert events(hook) == ["opened"]


@pytest.mark.parametrize("status", [500, 302])
def test_failed_delivery_is_recorded_and_retried(status, shop, hook):
    def summary():
        return read_incidents(shop.plan)[0].notifications[0].summary

    hook.status = status
    with start_notifier(shop) as notifier:
        notifier.check(), notifier.check()
        assert summary().endswith(f"start to http #2 failed (attempt 1): HTTP Error {status}")
        hook.status = 200
        eventually(lambda: notifier.check() or summary() == "start to http #2 sent")
    assert events(hook) == ["opened", "opened"]


@pytest.mark.slow
def test_console_shows_incidents_with_their_failed_notifications(shop, hook):
    hook.status = 500
    with start_notifier(shop) as notifier:
        notifier.check(), notifier.check()
    link = urlsplit(json.loads(hook.bodies("/hook")[0])["url"])
    with served(shop.plan, shop.app) as console:
        page = eventually(
            lambda: (text := httpx.get(console + link.path, timeout=60).text).count("attempt 1") and text
        )
    assert f'id="{link.fragment}"' in page
    assert "start to http #2 failed" in page
    assert f":{hook.port}/hook" not in page


@pytest.mark.parametrize("target", ["compose", "systemd", "supervisor", "kubernetes", "helm"])
def test_every_deployment_runs_the_notifier_without_copying_its_address(target, tmp_path, monkeypatch):
    monkeypatch.setenv("HOOK", "http://127.0.0.1:1/hush")
    (tmp_path / "celeriac.toml").write_text(
        '[celeriac]\nname = "shop"\nbroker = "postgresql://127.0.0.1/shop"\n[queues.default]\n'
        '[pools.web]\nqueues = ["default"]\n[alerts]\nnotify = ["${HOOK}"]\n'
    )
    text = "".join(render(read_plan_with_variable_defaults(tmp_path / "celeriac.toml"), target).values())
    assert re.search(r"celeriac\W+notifier", text)
    assert "hush" not in text


@pytest.mark.slow
def test_other_addresses_go_through_apprise():
    message = describe_test(Plan(name="shop"))
    with running_mail_receiver() as mail:
        assert deliver(mail.url, message) is None
    assert [each["Subject"] for each in mail.messages] == ["[shop] Test message"]
    assert "unreachable" in deliver(mail.url, message).reason
    assert "does not accept" in deliver("nonsense://127.0.0.1", message).reason


def test_command_sends_a_test_message_and_reports_failures(project, hook):
    shop = project()
    assert "UP-121" in shop.celeriac("notifier", "--test").stderr
    plan = (shop.folder / "celeriac.toml").read_text()
    shop.write("celeriac.toml", f'{plan}[alerts]\nnotify = ["http://a:b@127.0.0.1:{hook.port}/hook"]')
    assert shop.celeriac("notifier", "--test").stdout == "http #1: delivered\n"
    assert events(hook) == ["test"]
    hook.status = 404
    assert shop.celeriac("notifier", "--test").returncode == 1


@pytest.mark.full
@pytest.mark.slow
def test_open_incident_is_exported(project):
    shop, port = project(), free_port()
    plan = (shop.folder / "celeriac.toml").read_text()
    with closing(create_app(shop.write("celeriac.toml", f"{plan}[alerts]\nnotify = []"))) as app:
        app.send_task("shop.add", queue="default")
        with closing(Notifier(System.loaded(find_runtime(app).plan, app))) as notifier:
            eventually(lambda: notifier.check() or read_incidents(find_runtime(app).plan))
    shop.start_celeriac("metrics", "--address", f"127.0.0.1:{port}").wait_for_log("serving")
    series = re.compile(r'^celeriac_incident_open{.*kind="queue-unread".*} 1.0$', re.M)
    eventually(lambda: series.search(httpx.get(f"http://127.0.0.1:{port}/metrics", timeout=60).text))


@pytest.mark.parametrize(
    ("url", "is_valid"),
    [
        *(
            (url, False)
            for url in ("http://[::1/a", "http://127.0.0.1:x/a", "http:///a", "http://127.0.0.1/é")
        ),
        *(
            (url, True)
            for url in ("http://[::1]:80", "HTTPS://a:b@localhost/a@b?c=%20", "json://localhost/é")
        ),
    ],
)
def test_plan_refuses_a_webhook_that_could_never_be_requested(url, is_valid):
    problems = check(Plan(name="shop", **SHOP, alerts=Alerts(notify=(url,))))
    assert [each.code for each in problems] == ([] if is_valid else ["PLAN-346"])


@pytest.mark.parametrize(
    ("url", "service"),
    [
        (
            "https://prod-12.westus.logic.azure.com:443/workflows/a/triggers/manual/paths/invoke?sig=hush",
            "Teams",
        ),
        (
            "https://a.b.environment.api.powerplatform.com/powerautomate/automations/direct/workflows/hush",
            "Teams",
        ),
        ("https://shop.webhook.office.com/webhookb2/hush", "Teams"),
        ("https://discord.com/api/webhooks/1/hush", "Discord"),
        ("https://canary.discordapp.com/api/v10/webhooks/1/hush?wait=true", "Discord"),
        ("https://discord.com/api/webhooks/1/hush/slack?wait=true", None),
        ("https://hooks.slack.com/services/hush", None),
        ("https://discord.com.example.org/api/webhooks/1/hush", None),
        ("discord://1/hush", None),
    ],
)
def test_plan_warns_of_a_webhook_that_does_not_take_slacks_format(url, service):
    problems = check(Plan(name="shop", **SHOP, alerts=Alerts(notify=(url,))))
    assert [(each.code, each.severity) for each in problems] == [("PLAN-426", "warning")] * bool(service)
    assert all(service in str(each) and "hush" not in str(each) for each in problems)


def test_message_for_discord_is_shortened_and_keeps_its_link(monkeypatch):
    sent = []

    def record(_, body, title, *args, **options):
        sent.append(f"{title}\r\n{body}")
        return True

    monkeypatch.setattr("apprise.Apprise.notify", record)
    send_with_apprise(f"discord://{'1' * 24}/{'a' * 64}", "opened", "1", f"Title\n{'x' * 3000}\nlink")
    assert len(sent[0]) <= 2000
    assert sent[0].endswith("\nlink")


def test_plan_has_a_notifier_only_on_request_and_hides_its_addresses():
    def has_notifier(**alerts):
        return "notifier" in [it.kind for it in list_plan_processes(Plan(name="a", alerts=Alerts(**alerts)))]

    assert not has_notifier()
    assert has_notifier(notify=())
    assert has_notifier(heartbeat="")
    plan = Plan(
        name="shop", **SHOP, alerts=Alerts(notify=("127.0.0.1/T0/hush",), heartbeat="tcp://127.0.0.1")
    )
    assert [each.code for each in check(plan)] == ["PLAN-346"] * 2
    assert redacted(plan.alerts.notify[0]) == "***"
