"""Selecting a dead letter by the start of its id."""

from contextlib import closing

import pytest

from celeriac.control.deadletters.service import DeadLetterService
from celeriac.errors import LetterError
from celeriac.runtime import System


def test_an_empty_prefix_does_not_select_the_only_letter(make_shop):
    shop = make_shop()
    failed = shop.a.delay(fails=True)
    shop.work()
    with closing(DeadLetterService(System.loaded(shop.plan, shop.app))) as letters:
        letters.record_queued_letters()
        letter_id = letters.resolve_id_prefix(failed.id)
        assert letters.resolve_id_prefix(letter_id[:4]) == letter_id
        with pytest.raises(LetterError):
            letters.resolve_id_prefix("")
