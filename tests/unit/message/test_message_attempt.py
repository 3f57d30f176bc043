"""One module answers questions about a message's past, and it knows every kind of message."""

import ast
from datetime import timedelta
from pathlib import Path

import pytest

import celeriac
from celeriac import Policy, Retry
from celeriac.errors import NotNow
from celeriac.message import TaskMessage, attempt, wire
from celeriac.message.attempt import Attempt
from celeriac.message.received import running_message

SOURCE = Path(celeriac.__file__).parent
QUESTIONS = ("is_repeat", "is_retry", "was_deferred", "was_suspended", "is_replay", "may_have_run")
RETRY = {"is_repeat", "is_retry", "may_have_run"}
DEFERRAL = {"is_repeat", "was_deferred"}
SUSPENSION = DEFERRAL | {"was_suspended", "may_have_run"}
REPLAY = {"is_repeat", "is_replay", "may_have_run"}
#: The headers of each kind of message, and the questions that are true of it.
KINDS = {
    "new call": ({}, set()),
    "new call without a count": ({"retries": None}, set()),
    "parked by its sender": ({wire.KEY: "a", wire.PLACE: 1, wire.ONCE: wire.PARKED_ONCE + "1"}, set()),
    "newer revision": ({wire.REVISION: 2}, set()),
    "replacement": ({"replaced_task_nesting": 1, wire.REPLACES: "key"}, set()),
    "moved": ({wire.MOVES: 1}, set()),
    "retry": ({"retries": 1}, RETRY),
    "uncounted retry": ({wire.RETRIED: 1}, RETRY),
    "retry after a step": ({"retries": 1, wire.RESUME: ["journal", 0, ""]}, RETRY),
    "deferral": ({wire.DEFERRALS: 1}, DEFERRAL),
    "deferral after a crash": ({wire.DEFERRALS: 1, wire.DEATHS: [0, 0, 1]}, DEFERRAL | {"may_have_run"}),
    "deferral after a lost connection": ({wire.DEFERRALS: 1, wire.DEATHS: [0, 0, 0]}, DEFERRAL),
    "postponed after a crash": ({wire.DEATHS: [0, 0, 1]}, {"may_have_run"}),
    "deferred retry": ({"retries": 1, wire.DEFERRALS: 1}, RETRY | DEFERRAL),
    "suspension": ({wire.DEFERRALS: 1, wire.RESUME: ["journal", 1, ""]}, SUSPENSION),
    "replay": ({wire.GENERATION: 1}, REPLAY),
    "retry of a replay": ({wire.GENERATION: 1, "retries": 1}, REPLAY | RETRY),
}


def answers(headers) -> set[str]:
    return {question for question in QUESTIONS if getattr(attempt, question)(headers)}


@pytest.mark.parametrize("kind", KINDS)
def test_every_question_about_every_kind_of_message(kind):
    headers, expected = KINDS[kind]
    assert answers({"task": "work", "id": "1", "retries": 0, **headers}) == expected


def test_an_uncounted_retry_starts_without_the_crashes_of_the_attempt_before():
    message = TaskMessage(headers={"retries": 0, wire.DEFERRALS: 1})
    message.crashes = 2
    assert message.crashes == 2
    message.retried = 1
    assert (message.crashes, Attempt.of(message).retries) == (0, 1)


@pytest.mark.parametrize(
    ("ending", "expected"),
    [
        ("retry", RETRY),
        ("policy", RETRY),
        ("uncounted", RETRY),
        ("deferral", DEFERRAL),
        ("sleep", SUSPENSION),
    ],
)
def test_the_messages_that_a_worker_sends_give_the_same_answers(make_shop, ending, expected):
    shop = make_shop(tasks={"work": Policy(retry=Retry(limit=2, backoff=timedelta()))})
    received = []

    def work(self):
        received.append(answers(running_message(self.name, self.request).headers))
        if ending == "sleep":
            celeriac.sleep("pause", "1s")
        if len(received) > 1:
            return
        if ending == "deferral":
            raise NotNow("SHOP-001", "busy", wait=timedelta(milliseconds=1))
        if ending == "uncounted":
            self.request.retries -= 1
        raise OSError if ending == "policy" else self.retry(countdown=0)

    result = shop.task(work, bind=True).delay()
    shop.work(until=result.successful)
    assert received == [set(), expected]


COUNTERS = {"retries", "retried", "deferrals", "suspensions"}
COUNTER_HEADERS = {"DEFERRALS", "GENERATION", "RETRIED", "RESUME", "DEATHS"}


def name_of(node: ast.expr) -> str:
    match node:
        case ast.Name(name) | ast.Attribute(_, name):
            return name.lstrip("_")
        case ast.Call(function):
            return name_of(function)
    return ""


def is_message(node: ast.expr) -> bool:
    return name_of(node).lower().endswith(("message", "child", "parked"))


def conditions_in(node: ast.AST) -> list[ast.expr]:
    match node:
        case ast.If(test) | ast.IfExp(test) | ast.While(test) | ast.UnaryOp(ast.Not(), test):
            return [test]
        case ast.BoolOp(_, values) | ast.Call(ast.Name("bool"), values):
            return values
    return []


def raw_reads(source: str) -> list[int]:
    """Return the lines that read a counter of a message, or ask whether its generation or its attempt is zero."""
    lines = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(owner, name, ast.Load()) if name in COUNTERS and is_message(owner):
                lines.add(node.lineno)
            case ast.Attribute(ast.Name("wire"), name) if name in COUNTER_HEADERS:
                lines.add(node.lineno)
            case ast.Call(ast.Attribute(owner, "get"), [ast.Constant("retries"), *_]) | ast.Subscript(
                owner, ast.Constant("retries"), ast.Load()
            ) if name_of(owner) == "headers":
                lines.add(node.lineno)
        for condition in conditions_in(node):
            match condition:
                case ast.Attribute(owner, name) if name in {*COUNTERS, "generation", "crashes"}:
                    if is_message(owner) or name_of(owner) == "attempt":
                        lines.add(condition.lineno)
    return sorted(lines)


def test_no_other_module_reads_the_counters():
    forms = (
        "message.retries\nheaders.get('retries')\nwire.DEFERRALS in headers\n"
        "not message.generation\nattempt.retries or other\nmessage.retried = attempt.retries"
    )
    assert raw_reads(forms) == [1, 2, 3, 4, 5]
    owners = {f"message/{name}.py" for name in ("attempt", "task", "received", "wire")}
    owners.add("fast_paths/strategy.py")  # It copies Celery's code.
    found = [
        f"{name}:{line}"
        for path in SOURCE.rglob("*.py")
        if (name := path.relative_to(SOURCE).as_posix()) not in owners
        for line in raw_reads(path.read_text())
    ]
    assert found == [], "ask celeriac.message.attempt"
