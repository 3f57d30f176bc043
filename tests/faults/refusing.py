"""A loopback address that refuses connections."""

import atexit
import socket

# Bound and never listening: connections are refused, and no other process can have the port meanwhile.
_bound = socket.socket()
_bound.bind(("127.0.0.1", 0))
atexit.register(_bound.close)
AWAY = f"127.0.0.1:{_bound.getsockname()[1]}"
