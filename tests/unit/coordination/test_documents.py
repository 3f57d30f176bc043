"""The conditional update of a document, with another writer between its read and its write."""

from contextlib import closing
from datetime import timedelta
from unittest.mock import patch

import pytest

from celeriac.coordination import open_coordination
from celeriac.coordination.documents import WriteConflict, overwrite_document, update_document


@pytest.fixture
def store(tmp_path):
    with closing(open_coordination("sqlite:///store.db", tmp_path)) as opened:
        yield opened


def append_during_other_writes(store, conflicts):
    others = [b"other %d" % number for number in range(conflicts)]

    def append(stored):
        if others:
            overwrite_document(store, "key", others.pop(0))
        return (stored or b"") + b"!"

    return append


def test_a_missing_document_is_created_with_its_lifetime(store):
    assert update_document(store, "key", lambda stored: repr(stored).encode(), timedelta(hours=1)) == b"None"
    assert store.load_document("key").value == b"None"
    assert timedelta() < store.time_left("document", "key")["key"] <= timedelta(hours=1)


def test_none_leaves_the_document_and_an_empty_value_is_written(store):
    overwrite_document(store, "key", b"first")
    before = store.load_document("key")
    assert update_document(store, "key", lambda _: None) is None
    assert store.load_document("key") == before
    assert update_document(store, "key", lambda _: b"") == b""
    assert store.load_document("key").value == b""


@pytest.mark.parametrize("max_attempts", [None, 3])
def test_an_update_builds_on_the_writes_that_came_in_between(store, max_attempts):
    update_document(store, "key", append_during_other_writes(store, 2), max_attempts=max_attempts)
    assert store.load_document("key").value == b"other 1!"


def test_an_update_gives_up_after_its_last_attempt(store):
    with pytest.raises(WriteConflict):
        update_document(store, "key", append_during_other_writes(store, 3), max_attempts=3)
    assert store.load_document("key").value == b"other 2"


def test_an_overwrite_yields_to_a_write_after_its_read(store):
    overwrite_document(store, "key", b"other")
    with patch.object(store, "load_document", return_value=None):
        overwrite_document(store, "key", b"own")
    assert store.load_document("key").value == b"other"
