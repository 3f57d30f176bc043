"""Tests of CSV parsing: each export format gives the same rows, and errors report the line and cause."""

from typing import Any

import pytest

from src.tables import UnreadableTable, read_table

COLUMNS = ("category", "value", "count")
CLEAN = "Day,Category,Value,Count\n1 May,bücher,1250.50,1000\n2 May,garden,,7\n"
ROWS = [
    {"day": "1 May", "category": "bücher", "value": 1250.5, "count": 1000},
    {"day": "2 May", "category": "garden", "value": None, "count": 7},
]


def read(content: str | bytes, **options: Any) -> list[dict[str, Any]]:
    plain = content if isinstance(content, bytes) else content.encode()
    return read_table(plain, COLUMNS, numbers=("value", "count"), **options)


@pytest.mark.parametrize(
    "content",
    [
        CLEAN,
        CLEAN.encode("utf-8-sig"),
        CLEAN.replace("\n", "\r\n"),
        CLEAN.replace(",", "\t"),
        CLEAN.replace("\n", ",\n"),
        CLEAN.replace("Value,", " VALUE ,"),
        CLEAN.replace("ü", "u\u0308"),
        CLEAN.replace("garden", "\uff47arden").replace("1000", "\uff11000"),
        "Sales of May\n\n" + CLEAN + "\n,,,\n",
        CLEAN.replace("1250.50,1000", '"1,250.50","1,000"'),
        CLEAN.replace(",", ";").replace("1250.50;1000", "1.250,50;1.000"),
    ],
)
def test_a_table_is_the_same_however_it_was_saved(content: str | bytes) -> None:
    assert read(content) == ROWS


def test_an_encoding_that_the_file_does_not_tell_is_asked_for() -> None:
    with pytest.raises(UnreadableTable, match=r"line 2 is not utf-8: .* such as cp1252"):
        read(CLEAN.encode("cp1252"))
    assert read(CLEAN.encode("cp1252"), encoding="cp1252") == ROWS
    assert read(CLEAN.encode("utf-16"), encoding="utf-16") == ROWS


def test_a_number_that_may_be_two_is_asked_for() -> None:
    table = "category;value;count\ngarden;1.250;7\n"
    with pytest.raises(UnreadableTable, match=r'line 2: "1\.250" is ambiguous'):
        read(table)
    assert read(table, decimal=",")[0]["value"] == 1250
    assert read(table, decimal=".")[0]["value"] == 1.25


@pytest.mark.parametrize(("cell", "value"), [('"0,750"', 0.75), ('"-0,750"', -0.75), (".5", 0.5)])
def test_a_fraction_is_not_read_as_thousands(cell: str, value: float) -> None:
    assert read(f"category,value,count\ntea,{cell},1\n")[0]["value"] == value


@pytest.mark.parametrize("cell", ["-15.50", "\N{MINUS SIGN}15.50", "(15.50)", "15.50-"])
def test_a_negative_number_may_be_written_as_accountants_do(cell: str) -> None:
    assert read(f"category,value,count\nrefund,{cell},1\n")[0]["value"] == -15.5


def test_a_quoted_cell_may_span_lines() -> None:
    assert [row["category"] for row in read('category,value,count\n"a\nb",1,1\nc,2,1\n')] == ["a\nb", "c"]


def test_names_that_look_like_nothing_are_names() -> None:
    assert [row["category"] for row in read("category,value,count\nNA,1,1\nNone,2,1\n")] == ["NA", "None"]


@pytest.mark.parametrize(
    ("table", "cause"),
    [
        ("", "the file begins with: nothing"),
        ("category,amount,count\na,1,1\n", "no column value"),
        ("category,value,count\na,1,1\nb,many,1\n", r'line 3: "many" is not a number'),
        ('category,value,count\na,1,1\n"b,2,1\nc,3,1\n', "line 3 opens a quote that is not closed"),
        ('category,value,count\n"a,1,1\n"b",2,1\n', "line 2 opens a quote that is not closed"),
        ('category,value,count\na,1,"1', "line 2 opens a quote that is not closed"),
        ("category,value,count\na,,1\nb,,1\n", "column value is empty in every row"),
        ("category,value,count\na,1,000,1\n", "line 2 has 4 cells, the header 3"),
        ('category,value,count\na,1.5,1\nb,"1.234,5",1\n', "line 3: .* in the format of those above it"),
    ],
)
def test_what_cannot_be_read_names_its_line_and_cause(table: str, cause: str) -> None:
    with pytest.raises(UnreadableTable, match=cause):
        read(table)
