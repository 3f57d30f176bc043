"""The order in which ordered keys that are standing still are reported."""

from unittest.mock import Mock

from celeriac.flow.ordered.ordering import HeldKey, HeldKeys
from celeriac.message import TaskMessage


def test_keys_with_dead_letters_come_first_and_then_those_with_the_most_calls():
    keys = [
        HeldKey(Mock(letter=letter), waiting, TaskMessage())
        for letter, waiting in [(None, 8), ("a", 1), (None, 9), ("b", 2)]
    ]
    held = HeldKeys([Mock(sample=keys[:2]), Mock(sample=keys[2:])])
    assert [key.waiting for key in held.sample] == [2, 1, 9, 8]
