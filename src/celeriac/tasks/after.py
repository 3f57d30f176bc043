"""The former import path of `celeriac.flow.waiting`."""

from celeriac.flow.waiting import tell, wait_for
from celeriac.message.dependencies import dependency_headers

__all__ = ["dependency_headers", "tell", "wait_for"]
