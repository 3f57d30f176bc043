"""What an operator types is refused with a coded error if it is too large or too deep to be sent."""

import json

import pytest

from celeriac.cli.calls import call_edit_from_options
from celeriac.control.actions.steps import parse_event_value
from celeriac.deadletters import CallEdit, edit_letter_call
from celeriac.errors import SendingError

BRACKETS = "[" * 100_000 + "]" * 100_000


@pytest.mark.parametrize(
    "parse",
    [
        lambda: call_edit_from_options(BRACKETS, None, []),
        lambda: call_edit_from_options(None, None, [f"args.0={BRACKETS}"]),
        lambda: parse_event_value(BRACKETS),
    ],
    ids=["args", "set", "event"],
)
def test_deep_json_is_refused(parse):
    with pytest.raises(SendingError, match="SEND-670"):
        parse()


def test_an_edit_that_could_not_be_replayed_is_refused(bench, monkeypatch):
    monkeypatch.setattr("celeriac.publish.validation.max_message_size", lambda _: 1000)
    deep = json.loads("[" * 300 + "]" * 300)
    letter = bench.letter(deep)
    with pytest.raises(SendingError, match="SEND-006"):
        edit_letter_call(letter, CallEdit(args=["é" * 20_000]), bench.app)
    with pytest.raises(SendingError, match="SEND-007"):
        edit_letter_call(letter, CallEdit(values=(("args" + ".0" * 200, deep),)), bench.app)
