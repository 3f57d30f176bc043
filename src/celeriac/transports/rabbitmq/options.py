"""Reading the transport options that state settings of the server, which AMQP does not reveal."""

import math
from collections.abc import Mapping

from celeriac.errors import BrokerError


def seconds_option(options: Mapping[str, object], name: str) -> float | None:
    """Return a transport option that is a number of seconds, or None if it is not set.

    Raises:
        BrokerError: If it is not a positive number.
    """
    value = options.get(name)
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value < math.inf:
        raise BrokerError(
            "BROKER-659",
            f"`{name}` is {value!r}, but must be a positive number of seconds.",
            at="[celery] broker_transport_options",
            fix=f"write the server's setting in seconds, such as {name} = 1800",
        )
    return float(value)
