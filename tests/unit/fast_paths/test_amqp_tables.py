"""A table that is read by a remembered layout is what py-amqp reads."""

import pytest
from amqp.serialization import loads
from hypothesis import given, settings
from hypothesis import strategies as st

from celeriac.fast_paths import amqp_tables
from celeriac.fast_paths.amqp_tables import (
    CachedFieldTableLayout,
    decode_table_with_cached_layout,
    encode_table,
)

HEADERS = {
    "id": "a1",
    "eta": None,
    "retries": 0,
    "timelimit": [None, 2.5],
    "stamps": {},
    "sent": 1.5,
    "no": False,
}
SINGLE = (
    st.none()
    | st.booleans()
    | st.integers(-(2**62), 2**62)
    | st.floats(allow_nan=False)
    | st.text("aż", max_size=3)
)
NAMES = st.text("ab", min_size=1, max_size=2)
VALUES = st.recursive(SINGLE, lambda it: st.lists(it, max_size=2) | st.dictionaries(NAMES, it), max_leaves=3)


@pytest.fixture(autouse=True)
def each_table_is_learned(monkeypatch):
    monkeypatch.setattr(amqp_tables, "_MISSES_PER_NEW_LAYOUT", 1)
    monkeypatch.setattr(amqp_tables, "_layouts", {})


def read(table):
    fields = encode_table(table)
    return decode_table_with_cached_layout(b"before" + fields + b"after", 6, 6 + len(fields))


def by_amqp(fields):
    return loads("F", len(fields).to_bytes(4) + fields, 0)[0][0]


@settings(derandomize=True, deadline=None)
@given(st.lists(st.dictionaries(NAMES, VALUES, max_size=3), max_size=5))
def test_any_table_is_read_as_amqp_reads_it_whatever_came_before(tables):
    for table in tables * 2:
        assert repr(read(table)) == repr(by_amqp(encode_table(table)))


def test_cached_layout_decodes_tables_with_other_values():
    other = {**HEADERS, "id": "ż", "retries": -3, "sent": 7.25}
    assert repr(CachedFieldTableLayout(HEADERS).read(encode_table(other), 0)) == repr(other)


def test_no_changed_byte_is_overlooked():
    layout, fields = CachedFieldTableLayout(HEADERS), encode_table(HEADERS)
    for place in range(len(fields)):
        changed = fields[:place] + bytes([fields[place] ^ 1]) + fields[place + 1 :]
        found = layout.read(changed, 0)
        assert found is None or found == by_amqp(changed)


@pytest.mark.parametrize("stamps", [{}, {"batch": ["a"]}])
def test_changes_to_headers_do_not_affect_the_next_message(stamps):
    sent = {**HEADERS, "stamps": stamps}
    for _ in range(3):
        headers = read(sent)
        assert headers == sent
        headers["timelimit"].clear()
        headers["stamps"].setdefault("batch", []).append("changed")
        headers["eta"] = "changed"
