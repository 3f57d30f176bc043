"""Ends single sign-on sessions. A session is a signed cookie, of which a copy would stay valid after signing out."""

import hashlib
import time
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from starlette.concurrency import run_in_threadpool
from starlette.types import ASGIApp, Receive, Scope, Send

from celeriac.console.context import ConsoleContext
from celeriac.console.users import SESSION_USER
from celeriac.coordination.documents import overwrite_document

#: How long a request waits for the store. The console must stay usable during an outage.
_READ_TIMEOUT_S = 1.0
#: Allows for consoles whose clocks differ.
_CLOCK_MARGIN = timedelta(hours=1)


class EndedSessions:
    """The sessions whose users have signed out. All console processes share them through the coordination store."""

    def __init__(self, context: ConsoleContext) -> None:
        self._context = context
        #: The sessions that this process knows to have ended, with their expiry times.
        self._known: dict[str, float] = {}

    def add(self, session: Mapping[str, Any]) -> None:
        """End a session.

        Raises:
            CoordinationError: If the store is unavailable. The session has then ended only in this process.
        """
        key, expires_at = self._identify(session)
        self._remember(key, expires_at)
        remaining = timedelta(seconds=max(expires_at - time.time(), 0))
        overwrite_document(self._context.store, key, b"", remaining + _CLOCK_MARGIN)

    def has_ended(self, session: Mapping[str, Any]) -> bool:
        """Return whether a session's user has signed out, as far as this process can find out."""
        key, expires_at = self._identify(session)
        if key in self._known:
            return True
        stored = self._context.cached_read(
            key, lambda: self._context.store.load_document(key), timeout_s=_READ_TIMEOUT_S, ttl_s=0
        )
        if stored.value is None:
            return False
        self._remember(key, expires_at)
        return True

    def _remember(self, key: str, expires_at: float) -> None:
        now = time.time()
        unexpired = {known: until for known, until in self._known.items() if until > now}
        self._known = {**unexpired, key: expires_at}

    def _identify(self, session: Mapping[str, Any]) -> tuple[str, float]:
        name, expires_at, _ = session[SESSION_USER]
        digest = hashlib.sha256(repr((name, expires_at)).encode()).hexdigest()
        return f"console:signed-out:{digest}", expires_at


class EndedSessionMiddleware:
    """Empties the session of a request whose user has signed out."""

    def __init__(self, app: ASGIApp, ended: EndedSessions) -> None:
        self._app = app
        self._ended = ended

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        session = scope.get("session", {})
        if SESSION_USER in session and await run_in_threadpool(self._ended.has_ended, session):
            session.clear()
        await self._app(scope, receive, send)
