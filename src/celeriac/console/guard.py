"""The guard: whom the console answers, what it lets other sites do with it, and what its pages may load.

It stands before everything else. What it lets through has its actor in `scope["state"]["actor"]`.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from http.cookies import CookieError, SimpleCookie
from typing import Any
from urllib.parse import quote, urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse, RedirectResponse, Response

from celeriac.console.refusals import refusal
from celeriac.console.users import Scope, Users, WhoIs, is_local
from celeriac.control.acting import Actor
from celeriac.errors import ConsoleError
from celeriac.plan import Console
from celeriac.redaction import on_one_line

Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Awaitable[None]]

#: the cookie whose value a form has to repeat, which no other site can read
CSRF = "celeriac_csrf"
_LOCAL_NAMES = ("localhost", "127.0.0.1", "::1")
_SAFE = ("GET", "HEAD", "OPTIONS")
#: nothing inline, nothing of another host, in nobody's frame
_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
)
_HEADERS = {
    "content-security-policy": _POLICY,
    "x-content-type-options": "nosniff",
    "x-frame-options": "DENY",
    "referrer-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}
#: answers whoever watches processes, and tells nothing else
HEALTH = "/health"
#: for strangers, too: where people sign in, where the provider sends them back to, and where they sign out
SIGN_IN, SIGN_IN_DONE, SIGN_OUT = "/signin", "/signin/done", "/signout"


class Guard:
    """Lets requests through to an application, or refuses them.

    who: as in `celeriac.console.asgi`; the application around has then checked who is let in.
    """

    def __init__(self, app: App, console: Console, who: WhoIs | None = None) -> None:
        self._app = app
        self._users = Users(console)
        self._who = who
        self._signs_in = who is None and self._users.signs_in
        self._hosts = frozenset(host.lower() for host in console.hosts)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        headers = Headers(scope=scope)
        token = _token(headers)
        is_new = not token
        token = token or secrets.token_urlsafe(24)

        async def guarded(message: MutableMapping[str, Any]) -> None:
            if message["type"] == "http.response.start":
                answer = MutableHeaders(scope=message)
                for name, value in _HEADERS.items():
                    answer[name] = value
                answer.setdefault("cache-control", "no-store")
                if is_new:
                    answer.append("set-cookie", f"{CSRF}={token}; Path=/; HttpOnly; SameSite=Strict")
            await send(message)

        answer, actor = self._judge(scope, headers)
        if answer is not None:
            await answer(scope, receive, guarded)
            return
        scope.setdefault("state", {}).update(actor=actor, csrf=token)
        await self._app(scope, receive, guarded)

    def _judge(self, scope: Scope, headers: Headers) -> tuple[Response | None, Actor | None]:
        if _path(scope) == HEALTH:
            return PlainTextResponse("ok\n"), None
        if not self._is_ours(headers.get("host", "")):
            host = on_one_line(headers.get("host", ""))
            error = ConsoleError(
                "CONSOLE-026",
                f'The console is not known as "{host}".',
                fix="name it in [console].hosts",
            )
            return refusal(headers, error, 421), None
        if self._signs_in and _path(scope) in (SIGN_IN, SIGN_IN_DONE, SIGN_OUT):
            return None, None
        said = headers.get("authorization", "")
        actor = self._users.who(scope, said) if self._who is None else self._who(scope)
        if actor is None:
            return self._strangers_answer(scope, headers), None
        if scope["method"] not in _SAFE and not _is_from_here(headers):
            error = ConsoleError(
                "CONSOLE-027",
                "This was sent by the page of another site, and not done.",
                fix="do it on a page of the console",
            )
            return refusal(headers, error, 403), None
        return None, actor

    def _is_ours(self, host: str) -> bool:
        """Return whether the console is known by this name; a page of somebody's, led to this host, is refused."""
        name = (urlsplit(f"//{host}").hostname or "").lower() if _is_plain(host) else ""
        if self._hosts:
            return name in self._hosts or name in _LOCAL_NAMES
        return bool(name) and (self._who is not None or self._users.are_known or name in _LOCAL_NAMES)

    def _strangers_answer(self, scope: Scope, headers: Headers) -> Response:
        if self._signs_in and scope["method"] == "GET" and "text/html" in headers.get("accept", ""):
            query = scope["query_string"].decode("latin-1")
            asked = quote(f"{_path(scope)}?{query}" if query else _path(scope))
            return RedirectResponse(f"{scope.get('root_path', '')}{SIGN_IN}?to={asked}", 303)
        if self._who is None and self._users.are_known:
            error = ConsoleError(
                "CONSOLE-028",
                "The console does not know you.",
                fix="give a user and password of [console].auth",
            )
            answer = refusal(headers, error, 401)
            answer.headers["www-authenticate"] = 'Basic realm="Celeriac", charset="UTF-8"'
            return answer
        if self._who is None and not is_local(scope):
            error = ConsoleError(
                "CONSOLE-029",
                "Without users the console answers to its own host alone.",
                fix="write [console].auth in the plan",
            )
            return refusal(headers, error, 403)
        error = ConsoleError("CONSOLE-030", "You are not let in here.", fix="sign in to the site around it")
        return refusal(headers, error, 403)


def _path(scope: Scope) -> str:
    return str(scope["path"].removeprefix(scope.get("root_path", "")))


def _is_plain(host: str) -> bool:
    return 0 < len(host) < 256 and not set(host) & set("/?#@\\ ")


def _is_from_here(headers: Headers) -> bool:
    """Return whether a request comes from a page of the console, or from no page at all."""
    if headers.get("sec-fetch-site", "same-origin") not in ("same-origin", "none"):
        return False
    origin = headers.get("origin")
    return origin is None or urlsplit(origin).netloc.lower() == headers.get("host", "").lower()


def _token(headers: Headers) -> str:
    for cookies in _cookies(headers.getlist("cookie")):
        if CSRF in cookies:
            return str(cookies[CSRF].value)
    return ""


def _cookies(lines: Iterable[str]) -> Iterable[SimpleCookie]:
    for line in lines:
        try:
            yield SimpleCookie(line)
        except CookieError:
            continue
