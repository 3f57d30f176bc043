"""A warning for `await task.delay()`, whose own `TypeError` does not say what to write instead.

A result cannot explain this in `__await__`, because libraries such as GraphQL servers would then treat every result as
an awaitable.
"""

import dis
from functools import lru_cache
from inspect import CO_COROUTINE, currentframe
from types import CodeType

from celeriac.events import emit

_SENDING_METHODS = ("delay", "apply_async")


def warn_if_awaited(task_name: str) -> None:
    """Warn, once for each place in the code, if the result of the `apply_async` that calls this will be awaited."""
    caller = currentframe()
    caller = caller and caller.f_back
    method = ""
    while caller is not None and caller.f_code.co_name in _SENDING_METHODS:
        method = caller.f_code.co_name
        caller = caller.f_back
    if caller is not None and caller.f_code.co_flags & CO_COROUTINE:
        _check_call(caller.f_code, caller.f_lasti, task_name, method)


@lru_cache(maxsize=1024)
def _check_call(code: CodeType, offset: int, task_name: str, method: str) -> None:
    following = (
        instruction.opname for instruction in dis.get_instructions(code) if instruction.offset > offset
    )
    if next(following, None) == "GET_AWAITABLE":
        emit("tasks", "task.send_awaited", task=task_name, method=method)
