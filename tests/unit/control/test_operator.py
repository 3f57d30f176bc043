"""`Operator` finds and changes the tasks of a real broker and a real worker."""

from contextlib import closing
from datetime import UTC, datetime, timedelta

import click
import pytest

from applications.console import app_of, plan_in
from celeriac import Operator, Plan, Policy, Queue, Schedule, create_app, step
from celeriac.cli.main import COMMANDS, LazyCommandGroup
from celeriac.errors import AppError
from celeriac.records import AuditLog
from celeriac.testing import bench
from support.project import PLAN


@pytest.fixture
def app(tmp_path):
    return app_of(plan_in(tmp_path))


def test_pending_tasks_are_counted_listed_and_cancelled(app):
    operator, task = Operator(app), app.tasks["shop.import_row"]
    first, second = (task.apply_async([number], queue="low") for number in range(2))
    later = task.apply_async([3], queue="low", countdown=3600)

    assert [(queue.ready, queue.delayed) for queue in operator.queues() if queue.name == "low"] == [(2, 1)]
    assert [found.id for found in operator.pending(states=["scheduled"]).tasks] == [later.id]
    assert operator.pending(task="shop.*", limit=2).is_truncated
    assert operator.find(first.id).task.state == "ready"

    assert operator.cancel(first.id).withdrawn == (first.id,)
    assert operator.cancel_matching("other.*").count == 0
    assert set(operator.cancel_matching("shop.*", queue="low").withdrawn) == {second.id, later.id}
    assert operator.pending().tasks == ()


@pytest.mark.parametrize(
    "call",
    [
        lambda app: Operator(app.celeriac.plan),
        lambda app: Operator(app).cancel([app.AsyncResult("a")]),
        lambda app: Operator(app).cancel_matching(None),
        lambda app: Operator(app).pending(states="ready"),
        lambda app: Operator(app).history(states=["broken"]),
        lambda app: Operator(app).dead_letters(limit=0),
        lambda app: Operator(app).pause(),
        lambda app: Operator(app).pause(task="shop.import_row", key=7),
        lambda app: Operator(app).pause(task=app.tasks["shop.import_row"]),
        lambda app: Operator(app).pause(key=7, until=timedelta(0)),
        lambda app: Operator(app).reschedule("a"),
        lambda app: Operator(app).reschedule("a", datetime.fromisoformat("2100-01-01")),
        lambda app: Operator(app).edit("a"),
        lambda app: Operator(app).edit("a", args="text"),
        lambda app: Operator(app).edit("a", values=["args.0"]),
    ],
)
def test_invalid_argument_is_refused(app, call):
    with pytest.raises(AppError, match="APP-120"):
        call(app)


@pytest.mark.slow
def test_failed_tasks_are_in_the_history_and_can_be_replayed_or_discarded(project, eventually):
    shop = project(plan=PLAN + "[records]\n")
    app = create_app(str(shop.folder / "celeriac.toml"))
    operator = Operator(app)
    shop.start_celeriac("up").wait_for_log("ready:")
    ids = [app.send_task("shop.fail").id for _ in range(2)]

    eventually(lambda: len(operator.dead_letters(task="shop.*")) == 2)
    eventually(lambda: {record.run.task_id for record in operator.history(states=["dead"])} == set(ids))
    (replayed,), (discarded,) = (operator.dead_letters(task_id=task_id) for task_id in ids)

    assert operator.discard([discarded.id]).done == (discarded.id,)
    assert operator.replay(replayed.id).done == (replayed.id,)
    eventually(lambda: [letter.replay_of for letter in operator.dead_letters()] == [replayed.id])

    worker = operator.workers()[0]
    operator.drain(worker)
    with closing(AuditLog(app.celeriac.plan.state, shop.folder)) as audit:
        assert ("drain", f"worker {worker}", False) in [(it.verb, it.about, it.failed) for it in audit.find()]


@pytest.fixture
def harness(tmp_path):
    plan = Plan(
        name="shop",
        folder=tmp_path,
        queues={"default": Queue()},
        tasks={"bill": Policy(key="customer", queue="default")},
        schedules={"daily": Schedule(task="bill", args=("all",), cron="0 4 * * *")},
    )
    app = create_app(plan)

    @app.task(name="bill", shared=False, lazy=False)
    def bill(customer, divisor=1):
        return step("read", str, customer), 1 // divisor

    with bench(app, tmp_path, "manual") as harness:
        yield harness


def audited(harness):
    with closing(AuditLog(harness.plan.state, harness.plan.folder)) as audit:
        return {entry.verb for entry in audit.find() if not entry.failed}


@pytest.mark.parametrize("target", [{"key": 7}, {"task": "b*"}, {"queue": "default"}])
def test_a_pause_holds_calls_until_it_is_resumed_or_ends(harness, target):
    operator, bill = Operator(harness.app), harness.app.tasks["bill"]
    assert (operator.pause(**target), operator.pause(**target)) == (True, False)
    paused, other = bill.delay(7), bill.delay(8)
    harness.run()
    assert (paused.ready(), other.ready(), operator.is_paused(**target)) == (False, "key" in target, True)
    assert "paused" in operator.why(paused.id).sentence

    assert (operator.resume(**target), operator.resume(**target)) == (True, False)
    harness.run()
    assert (operator.why(paused.id).verdict, operator.is_paused(**target)) == ("succeeded", False)
    assert audited(harness) == {"pause", "resume"}

    operator.pause(**target, until=timedelta(hours=1))
    later = bill.delay(7)
    harness.advance("59m", schedules=[])
    assert not later.ready()
    harness.advance("2m", schedules=[])
    assert later.successful()


def test_delayed_calls_are_rescheduled_or_purged(harness):
    operator, bill = Operator(harness.app), harness.app.tasks["bill"]
    moved, purged = (bill.apply_async([customer], countdown=86400) for customer in (7, 8))
    operator.reschedule(moved.id, timedelta(minutes=1), values={"args.0": 9})
    harness.advance("2m", schedules=[])
    assert (moved.get(), operator.purge("default").revoked, purged.state) == (["9", 1], 1, "REVOKED")
    assert audited(harness) == {"reschedule", "purge"}


def test_an_edited_letter_is_replayed_from_its_start(harness):
    operator = Operator(harness.app)
    result = harness.app.tasks["bill"].delay(7, 0)
    harness.run()
    (letter,) = operator.dead_letters()
    assert list(operator.edit(letter.id, args=[8, 1]).args) == [8, 1]
    assert operator.replay(letter.id).skipped == (letter.id,)
    assert operator.replay(letter.id, from_start=True).done == (letter.id,)
    harness.run()
    assert (harness.app.AsyncResult(result.id).get(), audited(harness)) == (["8", 1], {"edit", "replay"})


def test_a_schedule_is_run_now_and_skipped(harness):
    operator = Operator(harness.app)
    task_id = operator.run_schedule("daily")
    harness.run()
    assert harness.app.AsyncResult(task_id).get() == ["all", 1]
    skipped = operator.skip_schedule("daily")
    assert skipped > datetime.now(UTC)
    assert (operator.unskip_schedule("daily"), audited(harness)) == ([skipped], {"run", "skip", "unskip"})


#: The methods that do the work of each command.
METHODS = {
    "breakers": "breakers reset_breaker",
    "cancel": "cancel cancel_matching",
    "dead count": "dead_letters",
    "dead discard": "discard",
    "dead edit": "edit",
    "dead export": "dead_letters",
    "dead list": "dead_letters",
    "dead replay": "replay",
    "dead show": "dead_letters replay_warnings",
    "drain": "drain",
    "erase": "erase",
    "limits": "limits set_limit",
    "pause": "pause",
    "purge": "purge",
    "queues": "queues",
    "reschedule": "reschedule",
    "resume": "resume",
    "runs show": "history search",
    "schedule delete": "delete_schedule",
    "schedule list": "schedules get_schedule",
    "schedule next": "schedules",
    "schedule pause": "pause_schedule",
    "schedule resume": "resume_schedule",
    "schedule run": "run_schedule backfill_schedule",
    "schedule set": "set_schedule",
    "schedule skip": "skip_schedule unskip_schedule",
    "skip": "skip",
    "status": "workers queues pending is_paused",
    "why": "why find progress children",
}
#: The commands without a method, by the reason.
WITHOUT_METHOD = {
    "It works on the project's files.": (
        "init", "new", "adopt", "tutorial", "guide", "completion", "check", "plan", "render", "keys new",
    ),
    "It starts or inspects this host's processes.": (
        "up", "restart", "worker", "beat", "recorder", "notifier", "console", "metrics", "flower", "probe", "release",
    ),
    "It is maintenance of a store, which must not depend on a running application.": (
        "move", "rebuild", "spool", "outbox",
    ),
    "It is a report for people. Programs get its data from the metrics, the notifier or --json.": (
        "doctor", "incidents", "stats", "audit",
    ),
    "The application has delay(), send_many() and tell().": ("send", "tell"),
}  # fmt: skip


def test_every_command_has_a_method_or_a_reason():
    root = LazyCommandGroup()
    commands = set()
    for name in COMMANDS:
        command = root.get_command(click.Context(root), name)
        commands.update([f"{name} {sub}" for sub in getattr(command, "commands", ())] or [name])
    assert commands == {*METHODS, *(name for names in WITHOUT_METHOD.values() for name in names)}
    assert set(" ".join(METHODS.values()).split()) <= set(vars(Operator))
