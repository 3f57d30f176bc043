"""One HTTP client per process, because creating a client takes longer than most requests."""

import httpx

# A task occupies a worker slot while it waits for a response, so the wait is limited.
_TIMEOUT_S = 20.0

# The client is created before the worker forks but connects only inside a task, so processes never share a
# connection.
http = httpx.Client(timeout=_TIMEOUT_S)
