"""Every kind of incident is a short card in whole sentences, with its code marked."""

import ast
import inspect
import re
from itertools import product
from typing import get_args, get_type_hints
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from celeriac.cli.doctor import print_findings
from celeriac.doctor import Finding, run_rules, select_rules
from celeriac.doctor.detection.affected_calls import Trait
from celeriac.doctor.detection.changes import ExplainedChange
from celeriac.doctor.detection.detector import Change
from celeriac.doctor.detection.metrics import SignalName
from celeriac.doctor.examination import _with_defaults
from celeriac.doctor.explaining import error_kinds, evidence, unfinished_calls
from celeriac.doctor.explaining.cards import MAX_WORDS, as_sentences, card_of, plain
from celeriac.doctor.explaining.change_wording import describe_change
from celeriac.doctor.incidents import join_findings
from celeriac.doctor.notifying.delivery import describe_incident
from celeriac.doctor.notifying.tracking import _describe_incident
from celeriac.doctor.readings.backlogs import Blocker
from celeriac.doctor.rules import RULES
from celeriac.observe.vitals import LongRun
from celeriac.pending import PendingTask
from celeriac.plan import Plan, Pool, Queue
from celeriac.records.activity import Activity
from celeriac.runtime import System

PLAN = Plan(name="shop", pools={"web": Pool(queues=("default",), concurrency=4)})
TASK, OTHER = "shop.bill", "shop.mail"
(DETECTOR,) = select_rules(["task-changed"])
ERRORS = (
    *("WorkerLostError", "no space left", "KeyError", "open files", "TimeLimitExceeded", "429", "deadlock"),
    *(
        "no such table",
        "read-only",
        "DoesNotExist",
        "IntegrityError",
        "certificate",
        "403",
        "gaierror",
        "503",
    ),
)
EXPLANATIONS = [
    {},
    *(
        {"trait": Trait(it, "for one value of argument shop", "it differs")}
        for it in get_args(get_type_hints(Trait)["kind"])
    ),
    *(
        {"fate": it}
        for it in (
            unfinished_calls._REFUSED,
            unfinished_calls._MERGED,
            unfinished_calls._REVOKED,
            *unfinished_calls.BLOCKED.values(),
        )
    ),
    {"blocker": Blocker("web-1@a", LongRun(OTHER, "id", 100), 90)},
    {"sender": OTHER},
    {"sender": TASK, "is_loop": True},
    {"schedule": "nightly"},
    {"is_total": True},
    {"rate_limit": "1/s"},
    {"former_queues": ("bulk",)},
    {"lifetimes_s": (60, -5)},
    {"failures_by_worker": (("web-1@a", 40),), "spared_workers": ("web-2@a",)},
]
PLACES = [
    {},
    {"release": "v2"},
    {"workers": ("web-1@a",)},
    {"workers": ("web-1@a",), "has_new_workers": True},
]
ACTIVITIES = [
    Activity(failed=40, run_s=9, cpu_s=8),
    Activity(retried=40, run_s=9),
    Activity(run_s=9, cpu_wait_s=8),
]


def change(signal, task=TASK, explanation=None, waiting="", **fields):
    before, after = {"drop": (2, 0), "faster": (2, 0.1), "failures": (0, 0.6)}.get(signal, (0.1, 3))
    fields = {"recent": ACTIVITIES[0], "silent_workers": ("web-2@a",) * (signal == "capacity"), **fields}
    found = Change(
        signal=signal,
        task=task,
        since=10,
        before=before,
        after=after,
        affected=28,
        queues=("default",),
        **fields,
    )
    calls = (
        [PendingTask(id="a", task=task, queue="default", state=waiting, store="broker")] if waiting else []
    )
    return _with_defaults(
        PLAN, describe_change(ExplainedChange(found, **(explanation or {})), 99, calls), DETECTOR
    )


def incidents_of(signal):
    """Yield the incident of a signal with each kind of evidence, alone and beside each other signal."""
    if signal == "throttled":
        yield from join_findings(PLAN, [change("wait", explanation={"rate_limit": "1/s"})], {})
        return
    errors = [{"error": f"{it}: x"} for it in ERRORS if signal in ("failures", "crashes")]
    for explanation, place, recent in product([*EXPLANATIONS, *errors], PLACES, ACTIVITIES):
        if signal in ("drop", "unfinished", "crashes") if "fate" in explanation else signal != "unfinished":
            yield from join_findings(PLAN, [change(signal, TASK, explanation, recent=recent, **place)], {})
    for state in ("ready", "scheduled", "blocked") if signal == "drop" else ():
        yield from join_findings(PLAN, [change(signal, waiting=state)], {})
    for other, task, error in product(
        ("failures", "slower", "surge", "wait", "drop"), (TASK, OTHER), ("429", "deadlock")
    ):
        if (other, task) != (signal, TASK) and signal != "unfinished":
            beside = change(other, task, {"error": error} if other == "failures" else {})
            yield from join_findings(PLAN, [change(signal), beside], {})


def check_sentences(text):
    prose = "".join("Code" if index % 2 else part for index, part in enumerate(text))
    assert not re.search(r"`|; |(^|[.\n] ?)[a-z]|\w_\w|celeriac ", re.sub('"[^"]*"', "Name", prose)), text
    assert prose.endswith((".", ": Code", "Run Code")), text


def check_card(incident):
    card = card_of(incident)
    visible = [plain(it) for it in (card.title, card.impact, card.fix)]
    assert len(" ".join(visible).split()) <= MAX_WORDS + 10, visible
    assert card.title[0][:1].isupper() or not card.title[0], card.title
    assert "`" not in visible[0]
    assert ". " not in visible[1]
    assert card.fix[0][:1].isupper(), card.fix
    for text in filter(None, (card.impact, card.fix, card.more, *card.evidence)):
        check_sentences(text)
    return card


@pytest.mark.parametrize("signal", get_args(SignalName))
def test_every_change_is_a_short_card_that_names_its_task_once(signal):
    for incident in incidents_of(signal):
        card = check_card(incident)
        # A line of code that the fix suggests may need the name.
        words = [*card.title, card.place, *card.impact, *(it for it in card.fix if " " not in it)]
        assert "".join(words).count(TASK) <= 1, card
        assert re.fullmatch(r"about 28 (\w+ )?(calls|attempts)", card.count)
        assert incident.cause.calls
        assert "default" in plain(card.title) + card.place + card.queue
        has_button = any(remedy.action == "add-slots" for remedy in incident.cause.remedies)
        advises_slots = re.search(r"(?<!not )add slots|the slots for it", incident.cause.fix)
        if not incident.cause.workers:
            assert has_button == bool(advises_slots), incident.cause.fix


def test_examples_cover_every_kind_of_error():
    assert {*map(error_kinds.classify_error, ERRORS)} == {*error_kinds._KINDS}


def texts_of(node):
    """Return the texts that an expression can have, with a word for each value that only a running system has."""
    match node:
        case ast.Constant(value=str(text)):
            return [text]
        case ast.JoinedStr(values=parts):
            return ["".join(each) for each in product(*map(texts_of, parts))]
        case ast.BinOp(left=left, right=right):
            return ["".join(each) for each in product(texts_of(left), texts_of(right))]
        case ast.IfExp(body=one, orelse=other) | ast.BoolOp(values=[one, other]):
            return texts_of(one) + texts_of(other)
    return ["value"]


@pytest.mark.parametrize("rule", [it for it in RULES if it is not DETECTOR], ids=lambda rule: rule.name)
def test_every_rule_is_a_short_card(rule):
    """Most rules need a broken server, so this reads their words from the source."""
    nodes = list(ast.walk(ast.parse(inspect.getsource(rule.judge))))
    fields = {
        name: [
            text
            for it in nodes
            if isinstance(it, ast.keyword) and it.arg == name
            for text in texts_of(it.value)
        ]
        for name in ("title", "message", "fix")
    }
    for title, message, fix in product(
        fields["title"] or [""], fields["message"] or ["it"], fields["fix"] or ["do"]
    ):
        finding = Finding(title=title, message=message, fix=fix, task="value")
        if title != "value" and not title.startswith("valuevalue"):
            check_card(*join_findings(PLAN, [_with_defaults(PLAN, finding, rule)], {}))


def test_fixes_that_helpers_and_evidence_supply_are_short_sentences():
    fixes = set()
    for module in {evidence, *(inspect.getmodule(it.judge) for it in RULES)}:
        for node in ast.walk(ast.parse(inspect.getsource(module))):
            match node:
                case ast.Assign(targets=[ast.Name(id="fix")], value=fix) | ast.keyword(arg="fix", value=fix):
                    fixes.update(texts_of(fix))
                case ast.FunctionDef(name=name) if name.startswith("_suggest_fix"):
                    fixes.update(*(texts_of(it.value) for it in ast.walk(node) if isinstance(it, ast.Return)))
    for fix in fixes - {""}:
        check_card(*join_findings(PLAN, [replace(change("wait"), fix=fix)], {}))


@pytest.mark.parametrize(
    ("clauses", "text"),
    [
        ("celeriac up", ("Run ", "celeriac up", "")),
        (
            "pause them: celeriac pause 'key:a; `b`'; then set max_wait",
            ("Pause them: ", "celeriac pause 'key:a; `b`'", "\nThen set ", "max_wait", "."),
        ),
        ('the key is "a; b"; it took 3.0s', ('The key is "a; b". It took 3.0s.',)),
        ("it raised E('a; `b`'); see `x y`", ("It raised ", "E('a; `b`')", ". See ", "x y", ".")),
        ("ALTER ROLE a SET b = on;", ("Run ", "ALTER ROLE a SET b = on;", "")),
        ("shop.bill is late", ("", "shop.bill", " is late.")),
    ],
)
def test_code_and_quoted_data_are_kept_exactly(clauses, text):
    assert as_sentences(clauses, "E('a; `b`')") == text


def test_long_fix_is_folded_and_not_lost():
    found = change("failures", TASK, {"error": "503", **EXPLANATIONS[1]}, release="v2")
    card = card_of(*join_findings(PLAN, [found], {}))
    assert card.more
    assert f"{plain(card.fix)} {plain(card.more)}" == plain(as_sentences(found.fix))


def test_card_counts_the_calls_of_its_cause_and_not_those_of_a_symptom():
    (incident,) = join_findings(PLAN, [change("failures"), replace(change("wait"), affected=245)], {})
    assert (incident.affected, card_of(incident).count) == (245, "about 28 failing calls")


def test_terminal_counts_a_backlog_in_its_queue(system, capsys):
    shop = system(queues={"default": Queue()}, pools=PLAN.pools)
    for _ in range(3):
        shop.send(TASK, "default")
    rule = replace(DETECTOR, reads=(), judge=lambda _: iter([change("wait")]))
    print_findings(run_rules(System.loaded(shop.plan, shop.app), rules=[rule], within_s=60))
    assert "3 ready calls" in capsys.readouterr().out


def test_terminal_and_notification_have_the_order_of_the_card(capsys):
    rule = replace(DETECTOR, reads=(), judge=lambda _: iter([change("slower")]))
    report = run_rules(System(PLAN, Mock()), rules=[rule])
    card = card_of(report.incidents[0])
    print_findings(report)
    message = describe_incident(PLAN, _describe_incident(report.incidents[0], 99), "opened")
    for output in (capsys.readouterr().out, message.text):
        places = [output.rindex(plain(it)) for it in (card.title, card.impact, card.fix, card.evidence[0])]
        assert places == sorted(places)
