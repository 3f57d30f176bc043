"""The texts that SQL looks for in a stored history are those that the encoder writes, and that 0.4 wrote."""

import pytest

from celeriac.message.description import TaskDescription
from celeriac.records.conditions import history_mark
from celeriac.records.run import CHECKPOINT, EventDetail, PlannedStep, RunEvent
from celeriac.records.runs import _encode


def stored(detail: EventDetail) -> str:
    return _encode((RunEvent(1.0, "running", detail=detail),)).decode()


@pytest.mark.parametrize(
    ("arguments", "detail", "released"),
    [
        (["merged_into"], EventDetail(merged_into="other"), '"merged_into":'),
        (["crashes"], EventDetail(crashes=1), '"crashes":'),
        (["draining"], EventDetail(draining=True), '"draining":'),
        (["cause"], EventDetail(cause="shutdown"), '"cause":'),
        (["cause", CHECKPOINT], EventDetail(cause="checkpoint-sleep"), '"cause":"checkpoint-'),
        (["steps"], EventDetail(steps=(PlannedStep(0, "shop.ship"),)), '"steps":'),
        (["caller"], EventDetail(facts=TaskDescription(caller="parent")), '"caller":'),
    ],
)
def test_mark_is_stored_only_for_an_event_with_that_field(arguments, detail, released):
    mark = history_mark(*arguments)
    imitation = EventDetail(
        result=mark, logs=((1.0, "INFO", stored(detail)),), facts=TaskDescription(key=mark)
    )

    assert mark == released
    assert mark in stored(detail)
    assert mark not in stored(imitation)
