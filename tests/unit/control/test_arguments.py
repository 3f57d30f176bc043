"""Masked values survive an edit, or the edit is rejected."""

import pytest

from celeriac.control.access.arguments import mask_arguments, restore_masked_values
from celeriac.errors import ConsoleError

ROWS = [{"n": 1, "password": "one"}, {"n": 2, "password": "two"}]


@pytest.mark.parametrize(
    ("original", "level", "edited", "expected"),
    [
        ({"n": 1, "token": "abc"}, "full", {"n": 2, "token": "***"}, {"n": 2, "token": "abc"}),
        ({"token": "abc"}, "full", {"token": "new"}, {"token": "new"}),
        ({"text": "a"}, "full", {"text": "***"}, {"text": "***"}),
        (["a", "b"], "none", ["***", "c"], ["a", "c"]),
        (["a", "b"], "redacted", ["***", "***", 3], ["a", "b", 3]),
        (ROWS, "full", [{"n": 2, "password": "***"}], ROWS[1:]),
        (ROWS, "full", [{"n": 2, "password": "***"}, {"n": 1, "password": "***"}], ROWS[::-1]),
    ],
)
def test_unchanged_masks_keep_their_values(original, level, edited, expected):
    assert (
        restore_masked_values(edited, mask_arguments(original, level, keeps_keys=True), original, "args")
        == expected
    )


@pytest.mark.parametrize(
    ("original", "level", "edited"),
    [
        (["a", "b"], "redacted", ["***"]),
        ({"token": "abc"}, "full", {"renamed": "***"}),
        (["redis://u:word@one/0"], "full", ["redis://u:***@two/0"]),
    ],
)
def test_an_ambiguous_mask_is_rejected(original, level, edited):
    with pytest.raises(ConsoleError, match="CONSOLE-038"):
        restore_masked_values(edited, mask_arguments(original, level, keeps_keys=True), original, "args")


def test_keys_that_are_data_are_masked_with_their_values():
    assert mask_arguments([{"zoe@example.com": 1}, 12345678901, 5], "redacted", keeps_keys=True) == [
        "***",
        "***",
        5,
    ]
    assert mask_arguments([{"acme": 1}], "redacted", keeps_keys=False) == ["***"]
