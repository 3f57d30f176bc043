"""How to recognize a message whose body is in the payload store. See `celeriac.payloads.calls`."""

from collections.abc import Callable, Mapping
from operator import methodcaller

#: The header with its `celeriac.payloads.Reference`.
PAYLOAD = "celeriac-payload"
#: The stub that replaces the body has this keyword argument and these callbacks. The callbacks are invalid in release
#: 0.2, whose workers therefore make a dead letter instead of running the task without its arguments.
STUB_ARGUMENT = "stored by celeriac"
STUB_CALLBACKS = ["stored by celeriac"]
#: The only keyword argument that handlers get if the real ones could not be loaded. Its value is the reason.
NOT_LOADED = "arguments not loaded"

has_stored_body: Callable[[Mapping[str, object]], bool] = methodcaller("__contains__", PAYLOAD)


def is_placeholder(kwargs: Mapping[str, object]) -> bool:
    """Return whether keyword arguments only stand in for a stored call."""
    return STUB_ARGUMENT in kwargs or NOT_LOADED in kwargs
