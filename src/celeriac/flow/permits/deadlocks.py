"""Finds a task that is parked at a permit which cannot become free until that task has run."""

from collections.abc import Collection
from itertools import takewhile

from celeriac.flow.context import FlowContext
from celeriac.flow.messages import decode_stored_message, permit_ticket_of_task_id
from celeriac.flow.rules import TaskLimitResolver


def is_deadlocked(
    context: FlowContext,
    rules: TaskLimitResolver,
    task_id: str,
    held: Collection[str],
    *,
    follows_others: bool,
) -> bool:
    """Return whether a task can never start, if its callers keep their permits in `held` until it has ended.

    The tasks that are parked in those limits cannot start before it. Neither can those that are parked at a permit
    which they or their callers keep, and so on. An `ordered` limit above 1 may still have another holder that ends, but
    its turn would go to the next caller in line, until callers have all of them.

    Args:
        follows_others: Whether to read those tasks, which can be many. Otherwise only `held` itself is checked.

    Raises:
        CoordinationError: If the store is unavailable.
    """
    found = context.permits.find_parked_task(permit_ticket_of_task_id(task_id))
    if found is None:
        return False
    needed = found[0].limit
    stuck = set(held)
    unread = list(held)
    while follows_others and unread and needed not in stuck:
        limit = unread.pop()
        for parked in context.permits.iter_parked_messages(limit):
            if parked.limit == limit:
                message = decode_stored_message(parked.message)
                passed = takewhile(limit.__ne__, rules.limits_held_while_waiting(message))
                kept = {*passed, *(message.caller.held if message.caller else ())}
                unread += kept - stuck
                stuck |= kept
    return needed in stuck
