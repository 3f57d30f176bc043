"""The overview leads with outages, and its cards have the current counts and the actions that they advise."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from applications.console import keep, letter, made_in
from celeriac.app import create_app
from celeriac.console import context
from celeriac.console.deadline import REQUEST_TIMEOUT_S
from celeriac.control.acting import ROLES, Actor
from celeriac.doctor import DoctorReport, Finding, Remedy
from celeriac.doctor.incidents import join_findings
from celeriac.plan import Plan, Pool, Records
from celeriac.transports.admin import ConsumerState
from support.waiting import eventually

JSON = {"accept": "application/json"}
SURGE = Finding(
    code="DOC-601",
    level="trouble",
    signal="surge",
    title="shop.import_row is being sent much more often",
    task="shop.import_row",
    queues=("default",),
    affected=3,
    unit="extra call",
    message="it has been sent 30 times a minute",
    fix="add slots",
    remedies=(Remedy("add-slots", "default"),),
)


@pytest.fixture
def old_surge(monkeypatch):
    """Make the health checks report a surge and nothing else, like a report from before an outage."""
    incidents = join_findings(Plan(), [SURGE], {})
    report = DoctorReport(findings=(SURGE,), incidents=incidents, unjudged=(), judged=1, took_s=0.0)
    monkeypatch.setattr("celeriac.console.reads.run_rules", lambda *_, **__: report)
    monkeypatch.setattr("celeriac.console.reads._OUTAGE_TTL_S", 0.0)
    monkeypatch.setattr("celeriac.console.reads._OUTAGE_TIMEOUT_S", 60.0)
    monkeypatch.setattr("celeriac.console.pages.overview._DOCTOR_TIMEOUT_S", 60.0)


def codes(client):
    return [each["code"] for each in client.get("/", headers=JSON).json()["problems"]]


@pytest.mark.usefixtures("old_surge")
@pytest.mark.parametrize(
    ("probe", "code", "sentence"),
    [
        ("probe_plan_broker", "DOC-101", "The broker is unreachable."),
        ("probe_result_backend", "DOC-401", "The result backend is unavailable."),
        ("read_beat_lease", "DOC-402", "The coordination store is unavailable."),
        ("count_unresolved_letters", "DOC-403", "The database for dead letters and history is unavailable."),
    ],
)
def test_an_outage_leads_the_page_only_while_it_lasts(console, monkeypatch, probe, code, sentence):
    def refuse(*_):
        raise ConnectionError("connection refused")

    client = console()
    assert codes(client) == ["DOC-601"]
    with monkeypatch.context() as outage:
        outage.setattr(f"celeriac.control.storage.probing.{probe}", refuse)
        eventually(lambda: codes(client) == [code, "DOC-601"])
        page = client.get("/", headers=JSON).json()
        assert page["sentence"].startswith(f"{sentence} 1 other problem needs attention.")
        assert "connection refused" in page["problems"][0]["card"]["error"]
    eventually(lambda: codes(client) == ["DOC-601"])


@pytest.mark.usefixtures("old_surge")
@pytest.mark.parametrize(
    ("executor", "role", "has_button"),
    [(None, "operator", True), (None, "viewer", False), ("threads", "operator", False)],
)
def test_backlog_card_counts_its_queue_and_adds_slots(
    tmp_path, client_of, monkeypatch, executor, role, has_button
):
    plan = made_in(tmp_path, pools={"web": Pool(queues=("default", "low"), executor=executor)})
    worker = ConsumerState(id="1", name="web-1@a", host="a", pid=1, queues=("default",), unacked=0, running=0)
    monkeypatch.setattr("celeriac.console.reads.live_workers", lambda *_: [worker])
    with closing(create_app(plan)) as app:
        for _ in range(12):
            app.send_task("shop.import_row")
    client = client_of(plan, lambda _: Actor("ole", may=ROLES[role]))
    (problem,) = client.get("/", headers=JSON).json()["problems"]
    assert (problem["card"]["queue"], problem["card"]["count"]) == ('queue "default"', "12 ready calls")
    assert problem["calls"] == "/tasks?state=ready&queue=default"
    page = client.get("/").text
    assert ('action="/pools/web/grow"' in page, 'name="slots"' in page) == (has_button, has_button)


@pytest.mark.parametrize(
    ("role", "error"), [("operator", "OSError: 500 for acme See why"), ("viewer", "OSError")]
)
def test_card_of_dead_letters_names_their_error_on_one_line(tmp_path, client_of, role, error):
    plan = made_in(tmp_path, records=Records())
    keep(plan, letter(1, exception="builtins.OSError", message="500 for acme\nSee why"))
    client = client_of(plan, lambda _: Actor("ole", may=ROLES[role]))

    def errors():
        problems = client.get("/", headers=JSON).json()["problems"]
        return [each["card"]["error"] for each in problems if each["code"] == "DOC-501"]

    assert eventually(errors) == [error]
    for path in ("/", "/tasks?state=dead", "/tasks/task-0001"):
        assert "acme\\n" not in client.get(path).text


def test_reads_of_a_frozen_store_leave_time_to_show_the_page(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(context, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(context, "PAGE_TIMEOUT_S", 6.0)
    with context.limit_page_read_time():
        for _ in range(50):
            clock.now += context._allowed_wait_s()
    assert context.PAGE_TIMEOUT_S < clock.now < REQUEST_TIMEOUT_S - 1


@pytest.mark.usefixtures("old_surge")
@pytest.mark.parametrize("is_outage", [False, True])
def test_parts_that_fail_with_one_error_share_a_notice(console, monkeypatch, is_outage):
    def refuse(*_):
        raise ConnectionError("connection refused")

    monkeypatch.setattr("celeriac.console.reads.live_workers", refuse)
    monkeypatch.setattr("celeriac.console.reads.read_pauses_in_force", refuse)
    if is_outage:
        monkeypatch.setattr("celeriac.control.storage.probing.probe_plan_broker", refuse)
    page = console().get("/").text
    assert page.count("<b>Workers, limits:</b> ConnectionError: connection refused") == 1
    assert ('<details id="troubles">' in page) == is_outage
