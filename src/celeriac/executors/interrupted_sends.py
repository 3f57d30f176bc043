"""Keeps a soft time limit that arrives during a send from being lost.

Celery logs and ignores an exception in a signal receiver, and kombu wraps one in a serializer.
"""

import sys
from types import FrameType

from celeriac.system.frames import own_stack

#: The modules and names of the functions through which every send passes.
_SENDS = {
    ("celery.app.base", "send_task"),
    ("celeriac.tasks.task", "apply_async"),
    ("celeriac.tasks.sending", "apply_async_with_policy"),
}


def raise_again_after_send(error: Exception) -> None:
    """Make the send that this thread is in, if any, end with an exception, however it would end otherwise."""
    sends = [each for each in own_stack() if (each.f_globals.get("__name__"), each.f_code.co_name) in _SENDS]
    if not sends or sys.getprofile() is not None:
        return

    def raise_at_return(frame: FrameType, event: str, _: object) -> None:
        if frame is sends[-1] and event == "return":
            raise error  # This also removes the profile function.

    # Unlike a wrapper, this costs the other sends nothing.
    sys.setprofile(raise_at_return)
