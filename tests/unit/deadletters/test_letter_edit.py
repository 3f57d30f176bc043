"""Editing a dead letter changes the call, and keeps its canvas and the original."""

import base64
import json
from datetime import date

import pytest
from celery import chain
from kombu.serialization import dumps, loads
from msgspec.structs import replace

from celeriac.deadletters import CallEdit, edit_letter_call, parse_path_value_pairs
from celeriac.deadletters.call import UnreadableTaskCall, decode_call
from celeriac.errors import LetterError


def body_of(letter):
    return json.loads(letter.body)


def test_values_are_set_at_their_paths_and_the_rest_stays(bench):
    letter = bench.letter({"rows": [{"price": "x"}, 2]}, kwargs={"a": 1})
    change = CallEdit(
        values=parse_path_value_pairs(
            ["args.0.rows.0.price=12", "args.0.rows.2=new", "kwargs.b=text", 'kwargs.c="3"']
        )
    )
    args, kwargs, _ = body_of(edit_letter_call(letter, change, bench.app))
    assert args == [{"rows": [{"price": 12}, 2, "new"]}]
    assert kwargs == {"a": 1, "b": "text", "c": "3"}


def test_new_args_and_kwargs_replace_the_old_and_show_in_the_representation(bench):
    mended = edit_letter_call(bench.letter(1), CallEdit(args=[5], kwargs={"y": 6}), bench.app)
    assert body_of(mended)[:2] == [[5], {"y": 6}]
    assert (mended.headers["argsrepr"], mended.headers["kwargsrepr"]) == ("(5,)", "{'y': 6}")


def test_edit_preserves_the_rest_of_the_chain(bench):
    add = bench.app.signature
    chain(add("shop.add", (1,)), add("shop.add", (2,))).apply_async()
    letter_id = bench.capture(bench.take())
    bench.recorder.record_queued_letters()
    letter = bench.records.get(letter_id)
    assert body_of(edit_letter_call(letter, CallEdit(args=[9]), bench.app))[2] == body_of(letter)[2]
    assert body_of(letter)[2]["chain"], "there was a chain to keep"


def test_the_original_is_kept_from_the_first_edit_on(bench):
    letter = bench.letter(1)
    once = edit_letter_call(letter, CallEdit(args=[2]), bench.app)
    twice = edit_letter_call(once, CallEdit(args=[3]), bench.app)
    assert base64.b64decode(twice.original["body"]) == letter.body
    assert twice.original["headers"] == letter.headers


@pytest.mark.full
def test_dates_in_arguments_that_were_not_touched_stay_dates(bench):
    from datetime import UTC, datetime

    when = datetime(2026, 1, 2, tzinfo=UTC)
    mended = edit_letter_call(
        bench.letter(when, kwargs={"y": "x"}),
        CallEdit(values=parse_path_value_pairs(["kwargs.y=1"])),
        bench.app,
    )
    args, kwargs, _ = loads(mended.body, mended.content_type, mended.content_encoding)
    assert (args, kwargs) == ([when], {"y": 1})


@pytest.mark.parametrize("path", ["args.7", "args.x", "other.a", "args", "kwargs.a.b", ""])
def test_nonexistent_argument_path_is_rejected(bench, path):
    with pytest.raises(LetterError, match="LETTER-013"):
        edit_letter_call(bench.letter(1), CallEdit(values=((path, 1),)), bench.app)


def test_a_pair_without_an_equals_sign_is_refused():
    with pytest.raises(LetterError, match="LETTER-014"):
        parse_path_value_pairs(["args.0"])


def test_unreadable_message_can_be_repaired(bench):
    broken = replace(
        bench.letter(1),
        task=None,
        task_id=None,
        body=b"\xff",
        content_type="application/octet-stream",
        headers={"compression": "odd", "timelimit": "soon"},
        properties={},
    )
    with pytest.raises(UnreadableTaskCall):
        decode_call(broken, bench.app)
    with pytest.raises(LetterError, match="LETTER-012") as refused:
        edit_letter_call(broken, CallEdit(args=[1]), bench.app)
    assert "shop.add" in refused.value.known
    mended = edit_letter_call(broken, CallEdit(task="shop.add", args=[1]), bench.app)
    assert decode_call(mended, bench.app).args == [1]
    assert mended.task_id == mended.headers["id"] == mended.properties["correlation_id"] == broken.id


def test_content_the_app_does_not_accept_is_never_decoded(bench, tmp_path):
    import pickle

    trap = tmp_path / "trap"

    class Evil:
        def __reduce__(self):
            return trap.touch, ()

    letter = replace(
        bench.letter(1), body=pickle.dumps(Evil()), content_type="application/x-python-serialize"
    )
    with pytest.raises(UnreadableTaskCall, match="does not accept"):
        decode_call(letter, bench.app)
    edit_letter_call(letter, CallEdit(args=[1]), bench.app)
    assert not trap.exists()


@pytest.mark.parametrize(
    ("headers", "body"),
    [
        ({"task": "t", "id": "i"}, b"[1, 2]"),
        ({"task": "t", "id": "i"}, b"[{}, [], {}]"),
        ({"task": "t", "id": 7}, b"[[], {}, {}]"),
        ({"task": "t", "id": "i", "timelimit": 3}, b"[[], {}, {}]"),
        ({"task": "t", "id": "i", "group": {}}, b"[[], {}, {}]"),
        ({}, b"[[], {}, {}]"),
        ({}, b'{"task": "t"}'),
        ({"task": "t", "id": "i"}, b"[" * 100_000),
    ],
)
def test_message_that_a_worker_cannot_run_is_unreadable(bench, headers, body):
    with pytest.raises(UnreadableTaskCall):
        decode_call(replace(bench.letter(1), headers=headers, body=body), bench.app)


def test_protocol_1_message_is_edited_in_its_body(bench):
    old = b'{"task": "shop.add", "id": "i", "args": [1], "kwargs": {}, "taskset": "g"}'
    letter = replace(bench.letter(1), headers={}, body=old)
    mended = edit_letter_call(letter, CallEdit(args=[2]), bench.app)
    assert body_of(mended) == {"task": "shop.add", "id": "i", "args": [2], "kwargs": {}, "taskset": "g"}


ROW = {7: (1, 2), 8: (date(2026, 1, 2), "x")}


@pytest.mark.parametrize(
    ("sent", "change", "args", "kwargs"),
    [
        (ROW, CallEdit(values=(("args.0.8.1", "y"),)), [{**ROW, 8: (date(2026, 1, 2), "y")}], {"old": (3,)}),
        (ROW, CallEdit(moves=(("kwargs.old", "kwargs.new"),)), [ROW], {"new": (3,)}),
        ({1, 2}, CallEdit(task="shop.add"), [{1, 2}], {"old": (3,)}),
        ({1, 2}, CallEdit(kwargs={"new": 4}), [{1, 2}], {"new": 4}),
        ({1, 2}, CallEdit(values=(("kwargs.new", 4),)), [{1, 2}], {"old": (3,), "new": 4}),
    ],
    ids=["set", "rename", "task", "kwargs", "set beside a set"],
)
def test_edit_keeps_the_serializer_and_the_types_of_the_other_values(bench, sent, change, args, kwargs):
    bench.app.conf.accept_content = ["json", "pickle"]
    content_type, encoding, body = dumps(((sent,), {"old": (3,)}, {}), "pickle")
    letter = replace(bench.letter(1), body=body, content_type=content_type, content_encoding=encoding)
    edited = edit_letter_call(letter, change, bench.app)
    payload = loads(edited.body, edited.content_type, edited.content_encoding, accept={content_type})
    assert (list(payload[0]), payload[1]) == (args, kwargs)
