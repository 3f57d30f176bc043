"""A time limit for request handlers, so that a frozen store causes an error response instead of a hang."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from celeriac.errors import ConsoleError, ConsoleUnavailable
from celeriac.system.deadlines import start_call

#: Leaves time to render the error page within ten seconds.
REQUEST_TIMEOUT_S = 8.5
#: A blocked thread cannot be stopped, so a route with this many of them rejects requests until one returns.
_MAX_BLOCKED = 8


class TimeLimitedHandlerRunner:
    """Runs each handler in its own thread, and stops waiting for it after `REQUEST_TIMEOUT_S`."""

    def __init__(self) -> None:
        self._blocked: defaultdict[str, set[Future[Any]]] = defaultdict(set)

    async def run_with_timeout[T](self, route: str, handler: Callable[[], T], *, is_action: bool) -> T:
        """Return the handler's result.

        Raises:
            ConsoleError: If the handler does not finish in time.
        """
        self._blocked[route] = {call for call in self._blocked[route] if not call.done()}
        if len(self._blocked[route]) >= _MAX_BLOCKED:
            raise _store_timeout_error("Nothing was changed." if is_action else "")
        future = start_call(handler, own_thread=True)
        waiting = asyncio.wrap_future(future)
        await asyncio.wait([waiting], timeout=REQUEST_TIMEOUT_S)
        if waiting.done():
            return waiting.result()
        waiting.cancel()
        self._blocked[route].add(future)
        raise _store_timeout_error(
            "The action may still complete. Check the audit log before repeating it." if is_action else ""
        )


def _store_timeout_error(consequence: str) -> ConsoleError:
    return ConsoleUnavailable(
        "CONSOLE-033",
        f"The request took too long. This host may be overloaded, or a store may be slow. {consequence}".strip(),
        fix="open the Health page or run celeriac doctor to find out which",
    )
