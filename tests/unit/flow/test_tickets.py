"""A ticket shows whether two messages are copies of one call, or only share a task id."""

from celeriac.coordination.permits import (
    are_of_one_call,
    make_second_ticket_for_task,
    make_ticket_for_copy,
    task_id_of_ticket,
)


def test_copies_of_an_ordered_call_have_related_tickets():
    own = make_second_ticket_for_task("order-7", "first call")
    copy = make_ticket_for_copy(own, "second message")
    copy_of_copy = make_ticket_for_copy(copy, "third message")
    assert len({own, copy, copy_of_copy}) == 3
    assert task_id_of_ticket(copy_of_copy) == "order-7"
    assert are_of_one_call(own, copy_of_copy)
    assert are_of_one_call(copy, own)


def test_calls_that_share_a_task_id_are_not_related():
    first = make_second_ticket_for_task("order-7", "first call")
    second = make_second_ticket_for_task("order-7", "second call")
    assert not are_of_one_call(first, second)
    assert not are_of_one_call(first, make_ticket_for_copy(second, "second message"))
    assert not are_of_one_call("order-7", make_ticket_for_copy("order-7", "another call"))
