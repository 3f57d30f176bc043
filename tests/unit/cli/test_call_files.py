"""Reading task calls from files as people save them, and arguments from the command line."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import TYPE_CHECKING, Literal

import pytest
from celery import Celery

from celeriac.cli.call_files import CallFile
from celeriac.cli.parameters import TaskParameters
from celeriac.cli.send import parse_argument
from celeriac.errors import CommandError

if TYPE_CHECKING:
    from pathlib import Path


@dataclass
class Address:
    city: str


def bill(self, zip_code: str, count: int, price: float = 0.5): ...


def typed(
    order: dict[str, Path] | None = None,
    tags: list[str] | None = None,
    to: Address | None = None,
    day: date | None = None,
    total: Decimal | None = None,
    paid: bool = False,
    size: Literal[1, 2] = 1,
    note: str | None = None,
    other=None,
): ...


def parameters_of(function) -> TaskParameters:
    app = Celery(set_as_current=False, broker="memory://")
    return TaskParameters(app.task(function, bind=function is bill, shared=False))


def read(content, name="standard input", function=bill, notes=None, kind=None, encoding=None, **options):
    file = CallFile(name, parameters_of(function), ([] if notes is None else notes).append, **options)
    records = file.read(content if isinstance(content, bytes) else content.encode(), kind, encoding)
    return [record.kwargs or record.args for record in records]


CALLS = [{"zip_code": "01234", "count": 2, "price": 1.5}, {"zip_code": "Köln, Süd", "count": 3}]
CSV = 'zip_code,count,price\n01234,2,1.5\n"Köln, Süd",3,\n'
LINES = "".join(f"{json.dumps(call, ensure_ascii=False)}\n" for call in CALLS)


@pytest.mark.parametrize(
    "content",
    [
        CSV,
        CSV.encode("utf-8-sig"),
        CSV.encode("utf-16"),
        CSV.replace("\n", "\r"),
        CSV.replace("\n", "\r\n") + ",,\r\n\r\n",
        "Zip Code;COUNT;Price;\n01234;2;1.5;\nKöln, Süd;3.0;;\n",
        "sep=|\nzip_code|count|price\n01234|2|1.5\nKöln, Süd|3|\n",
        'zip_code, count, price\n01234, 2, 1.5\n"Köln, Süd", 3, \n',
        "Orders in May\n\nzip_code\tcount\tprice\n01234\t2\t1.5\nzip_code\tcount\tprice\nKöln, Süd\t3\t\n",
        LINES,
        LINES.encode("utf-8-sig"),
        LINES.replace("\n", "\r"),
        LINES.replace("\n", "\n\n\ufeff"),
        LINES.replace(": 2,", ': "2",'),
        json.dumps(CALLS, indent=2),
        "\n".join(json.dumps(call, indent=2) for call in CALLS),
    ],
)
def test_every_spelling_gives_the_same_calls(content):
    assert json.dumps(read(content)) == json.dumps(CALLS)


@pytest.mark.parametrize(
    ("content", "at", "said"),
    [
        ("", "input", "no calls"),
        ("zip_code,count\n", "input", "no calls"),
        ("01234,2\n", "input:1", "is not a parameter"),
        ("zip_code,count,colour\na,1,red\n", "input:1", '"colour" is not a parameter'),
        ("zip_code,count,Count\na,1,2\n", "input:1", "two columns"),
        ("zip_code,count\na,1\nb\n", "input:3", "1 of the header's 2"),
        ("zip_code,count,price\na,1,1,5\n", "input:2", "has no name"),
        ('zip_code,count\n"a\nb",1\n"c,2\n', "input:4", "invalid CSV"),
        ('zip_code,count\na,"1,234"\n', "input:2", "count takes an integer"),
        ("zip_code,count\na,1.000\n", "input:2", "count takes an integer"),
        ("zip_code,count\na,\n", "input:2", "count takes an integer"),
        ("zip_code;count;price\na;1;1,5\n", "input:2", "--decimal ,"),
        ("zip_code;count;price\na;1;1.234\n", "input:2", "thousands separator"),
        (CSV.encode("cp1252"), "input:3", "--encoding"),
        (CSV.encode("utf-16-le"), "input", "--encoding"),
        (LINES[:-5], "input:2", "invalid JSON"),
        (LINES.replace("\n", ",\n"), "input:1", "invalid JSON"),
        ('{"count": 1, "count": 2}', "input:1", "occurs twice"),
        ('{"zip_code": "a", "count": "{1"}', "input:1", "count takes an integer"),
        ('["a", 1]\n007\n', "input:2", "more text"),
        (json.dumps(CALLS), "input:1", "--format json"),
    ],
)
def test_unclear_file_is_refused_with_its_line(content, at, said):
    with pytest.raises(CommandError) as refused:
        read(content)
    assert at in refused.value.at
    assert said in str(refused.value)


def test_options_resolve_what_a_file_leaves_open():
    assert read(CSV.encode("cp1252"), encoding="cp1252") == CALLS
    assert read(json.dumps(CALLS), kind="json") == read(json.dumps(CALLS), name="calls.JSON") == CALLS
    assert read("zip_code;count;price\n01234;2;1,5\n", decimal=",") == CALLS[:1]
    assert read(LINES, function=typed, target="order") == [{"order": call} for call in CALLS]
    assert read("a,b c\n1,2\n", function=typed, target="order") == [{"order": {"a": "1", "b c": "2"}}]
    assert read("Row No.,zip_code,count,price\n7,01234,2,1.5\n", ignored=["Row No."]) == CALLS[:1]
    assert read(LINES, ignored=["zip_code", "price"]) == [{"count": 2}, {"count": 3}]
    assert read('["a", 1]\n') == [["a", 1]]


def test_cells_get_the_types_of_their_parameters():
    text = 'order,tags,day,total,paid,size\n"{""a"": 1}",[],2025-12-31,1.10,YES,2\n'
    assert read(text, function=typed) == [
        {
            "order": {"a": 1},
            "tags": [],
            "day": date(2025, 12, 31),
            "total": Decimal("1.10"),
            "paid": True,
            "size": 2,
        }
    ]
    with pytest.raises(CommandError, match="2025-12-31"):
        read("day\n01/02/2025\n", function=typed)


def test_unannotated_column_has_one_type():
    notes = []
    assert read("other\n12345\n01234\n", function=typed, notes=notes) == [
        {"other": "12345"},
        {"other": "01234"},
    ]
    assert "sent as text" in notes[0]
    assert read("other\n1\n2.5\n", function=typed) == [{"other": 1}, {"other": 2.5}]
    with pytest.raises(CommandError, match="UP-026"):
        read("other\n[1]\n[2\n", function=typed)


@pytest.mark.parametrize("name", ["order", "tags", "to", "size", "day"])
@pytest.mark.parametrize("text", ["{'id': 1}", '{"id": 1}\r{"id": 2}', '```json\n{"id": 1}\n```', "[1,"])
def test_broken_json_is_not_passed_as_a_string_to_another_type(name, text):
    with pytest.raises(CommandError, match="UP-026"):
        parse_argument(parameters_of(typed).find(name), text)


@pytest.mark.parametrize("name", ["order", "tags", "size", "paid", "day"])
@pytest.mark.parametrize("value", ["5", "many", "[1,", "", 1.5, None])
def test_valid_json_is_sent_as_written_whatever_the_annotation(name, value):
    assert parse_argument(parameters_of(typed).find(name), json.dumps(value)) == value


def test_arguments_that_may_be_text_stay_text(capsys):
    find = parameters_of(typed).find
    assert parse_argument(find("order"), '\ufeff{"id": 1}') == {"id": 1}
    assert parse_argument(find("note"), "[draft") == "[draft"
    assert parse_argument(find("day"), "2025-12-31") == "2025-12-31"
    assert not capsys.readouterr().err
    assert parse_argument(find("other"), "[draft") == "[draft"
    assert "sent as a string" in capsys.readouterr().err


def test_json_numbers_get_the_type_of_their_parameter():
    line = '{"total": 12345678901234567.10, "size": 2.0, "other": 2.0, "order": {"price": [0.1]}}'
    expected = {"total": Decimal("12345678901234567.10"), "size": 2, "other": 2.0, "order": {"price": [0.1]}}
    assert repr(read(line, function=typed)) == repr([expected])
