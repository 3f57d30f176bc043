import json
import time
from contextlib import contextmanager

from django.conf import settings


class Provider:
    """An outside service. Its state is a file of the requests that it has accepted, which all processes share."""

    def __init__(self, name):
        self.name = name

    def _path(self, suffix):
        settings.PROVIDERS_ROOT.mkdir(parents=True, exist_ok=True)
        return settings.PROVIDERS_ROOT / f"{self.name}.{suffix}"

    @contextmanager
    def _marked(self, state):
        self._path(state).touch()
        try:
            yield
        finally:
            self._path(state).unlink()

    def outage(self):
        """Make every request raise `ConnectionError` until the block ends."""
        return self._marked("down")

    def bad_credentials(self):
        """Make every request raise `PermissionError`, which no recipe retries, until the block ends."""
        return self._marked("locked")

    def connect(self):
        if self._path("locked").exists():
            raise PermissionError(f"{self.name} has refused the credentials")
        if self._path("down").exists():
            raise ConnectionError(f"{self.name} is unavailable")

    def record(self, action, **fields):
        self.connect()
        with self._path("jsonl").open("a") as file:
            file.write(json.dumps({"action": action, "at": time.time(), **fields}) + "\n")

    def requests(self, action=None):
        """Return the accepted requests in order, including any that repeat an idempotency key."""
        if not self._path("jsonl").exists():
            return []
        # The last element is empty, or a line that another process is still writing.
        lines = self._path("jsonl").read_text().split("\n")[:-1]
        return [request for request in map(json.loads, lines) if action in (None, request["action"])]

    def effects(self, action):
        """Return the requests that took effect: the first with each idempotency key."""
        first = {}
        for request in self.requests(action):
            first.setdefault(request["idempotency_key"], request)
        return list(first.values())

    def forget(self):
        """Discard the accepted requests."""
        self._path("jsonl").unlink(missing_ok=True)
