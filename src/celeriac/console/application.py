"""The application: addresses to pages and buttons, each as HTML, as JSON, or sent anew while somebody looks."""

from __future__ import annotations

import asyncio
import hmac
import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import Any
from urllib.parse import parse_qsl, quote, unquote

import msgspec
from celery import Celery
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from celeriac.console import menu, openapi
from celeriac.console.bridge import WHOLE
from celeriac.console.desk import Desk
from celeriac.console.guard import CSRF, Guard
from celeriac.console.page import Ask, Button, Done, Page, View
from celeriac.console.pages import PARTS
from celeriac.console.pages.failures import name_of
from celeriac.console.refusals import document, is_program, sends_json, wants_json
from celeriac.console.rendering import STATIC, environment
from celeriac.console.users import SIGNED_IN, WhoIs
from celeriac.control.acting import acting
from celeriac.errors import (
    CeleriacError,
    ConsoleError,
    CoordinationUnavailable,
    NotAllowed,
    RecordsUnavailable,
)
from celeriac.origin import install_command
from celeriac.plan import Console, Oidc, Plan
from celeriac.redaction import as_json

#: the cookie that carries what a button came to, to the next page
_SAID = "celeriac_said"
_SAID_CHARS_MAX = 1500
_FORM_BYTES_MAX = 4 * 1024 * 1024
#: between two looks for those who watch a page, seconds
_LOOK_EVERY_S = 2.0
_KEPT_FOR_A_YEAR = "public, max-age=31536000, immutable"
#: codes of what is asked for and not there
_NOT_FOUND = (
    "CONSOLE-010",
    "CONSOLE-012",
    "LETTER-010",
    "RECORD-011",
    "RECORD-012",
    "SCHED-005",
    "BROKER-015",
)


def build(plan: Plan, load: Callable[[], Celery], who: WhoIs | None) -> Starlette:
    """Return the application of a plan; arguments as of `celeriac.console.asgi`, `load` gives the Celery app."""
    site = Site(Desk(plan, load))
    pages = [
        Route(page.path, site.page(page), methods=["GET"], name=page.template)
        for part in PARTS
        for page in part.pages
    ]
    buttons = [Route(it.path, site.button(it), methods=["POST"]) for part in PARTS for it in part.buttons]

    @asynccontextmanager
    async def lifespan(_: Starlette) -> AsyncIterator[None]:
        yield
        site.close()

    async def described(request: Request) -> Response:
        return _json(openapi.description(plan.name, request.scope.get("root_path", ""), PARTS))

    console = plan.console or Console()
    signing_in, sessions = _signing_in(console.oidc) if who is None else ([], [])
    app = Starlette(
        routes=[*signing_in, Route(openapi.PATH, described), Mount("/static", _Files()), *pages, *buttons],
        middleware=[*sessions, Middleware(Guard, console=console, who=who)],
        exception_handlers={404: site.missing, 405: site.missing},
        lifespan=lifespan,
    )
    app.state.site = site
    return app


def _signing_in(oidc: Oidc | None) -> tuple[list[Route], list[Middleware]]:
    """Return the addresses at which people sign in, and what keeps that they have."""
    if oidc is None or not oidc.issuer:
        return [], []
    try:
        from celeriac.console.signin import SignIn, sessions  # noqa: PLC0415 - needs the extra `oidc`
    except ModuleNotFoundError as missing:
        raise ConsoleError(
            "CONSOLE-024",
            f"signing in needs the package {missing.name}, which is not installed here.",
            fix=install_command("oidc"),
        ) from missing
    return SignIn(oidc).routes, [sessions(oidc)]


class Site:
    """Answers requests by pages and buttons."""

    def __init__(self, desk: Desk) -> None:
        self.desk = desk
        self._templates = environment()
        self._templates.globals["name_of"] = name_of
        self._closing = asyncio.Event()

    def close(self) -> None:
        """End what is sent to those who watch, and let go of everything."""
        self.stop_streams()
        self.desk.close()

    def stop_streams(self) -> None:
        """End what is sent to those who watch."""
        self._closing.set()

    def page(self, page: Page) -> Callable[[Request], Any]:
        """Return what answers GET for a page."""

        async def answer(request: Request) -> Response:
            ask = _ask(request)
            accepted = request.headers.get("accept", "")
            if page.is_live and _is_streamed(request) and "text/event-stream" in accepted:
                return StreamingResponse(
                    self._watch(request, page, ask),
                    media_type="text/event-stream",
                    headers={"x-accel-buffering": "no"},
                )
            return await run_in_threadpool(self._show, request, page, ask)

        return answer

    def button(self, button: Button) -> Callable[[Request], Any]:
        """Return what answers POST for a button."""

        async def answer(request: Request) -> Response:
            try:
                form = await _form(request)
            except ConsoleError as error:
                return self._wrong(request, error)
            return await run_in_threadpool(self._press, request, button, _ask(request, form))

        return answer

    async def missing(self, request: Request, _: Exception) -> Response:
        """Return the answer that there is no page at an address."""
        error = ConsoleError("CONSOLE-012", "There is no page at this address.", fix="go to the overview")
        return self._wrong(request, error)

    def _show(self, request: Request, page: Page, ask: Ask) -> Response:
        try:
            with acting(ask.actor):
                view = page.read(self.desk, ask)
            if wants_json(request.headers):
                return _json(view.data, view.status)
            html = self._render(request, page, ask, view, "page.html")
        except CeleriacError as error:
            return self._wrong(request, error)
        response = Response(html, view.status, media_type="text/html")
        if _SAID in request.cookies:
            response.delete_cookie(_SAID, path="/")
        return response

    def _render(self, request: Request, page: Page, ask: Ask, view: View, around: str) -> str:
        return self._templates.get_template(page.template).render(
            **self._common(request, page.menu),
            it=view.data,
            ask=ask,
            may=ask.actor.allows,
            is_live=page.is_live,
            is_streamed=_is_streamed(request),
            around=around,
            **view.extra,
        )

    def _common(self, request: Request, here: str) -> Mapping[str, Any]:
        plan = self.desk.plan
        query = f"?{request.url.query}" if request.url.query else ""
        root = request.scope.get("root_path", "")
        return {
            "plan": plan,
            "root": root,
            "csrf": request.state.csrf,
            "signed_in": request.scope.get("session", {}).get(SIGNED_IN),
            "said": unquote(request.cookies.get(_SAID, ""))[:_SAID_CHARS_MAX],
            "menu": menu.entries(self.desk, here),
            "address": f"{request.url.path}{query}",
        }

    def _press(self, request: Request, button: Button, ask: Ask) -> Response:
        by_program = is_program(request.headers)
        if not sends_json(request.headers) and not hmac.compare_digest(
            ask.form.get("csrf", "").encode(), request.cookies.get(CSRF, "\0").encode()
        ):
            return self._wrong(
                request,
                NotAllowed(
                    "CONSOLE-013",
                    "This form is not one that the console gave you, or it is an old one.",
                    fix="load the page again; programs send JSON, with Content-Type: application/json",
                ),
            )
        actor = ask.actor._replace(via="api") if by_program and ask.actor.via == "console" else ask.actor
        try:
            with acting(actor):
                done = button.press(self.desk, ask._replace(actor=actor))
        except CeleriacError as error:
            return self._wrong(request, error)
        finally:
            self.desk.forget()
        if by_program:
            return _json({"said": done.said, "at": f"{ask.root}{done.to}", "data": done.data})
        return _go(done, ask.root)

    def _wrong(self, request: Request, error: CeleriacError) -> Response:
        status = _status(error)
        if is_program(request.headers):
            return _json(document(error), status)
        html = self._templates.get_template("error.html").render(
            **self._common(request, ""), error=error, is_live=False, is_streamed=False, around="page.html"
        )
        return Response(html, status, media_type="text/html")

    async def _watch(self, request: Request, page: Page, ask: Ask) -> AsyncIterator[str]:
        """Send a page's inside whenever it has changed, until the reader or this process goes."""
        sent = None
        while not self._closing.is_set():
            html = await run_in_threadpool(self._inside, request, page, ask)
            if html != sent:
                sent = html
                yield "".join(f"data: {line}\n" for line in html.splitlines()) + "\n"
            else:
                yield ": nothing new\n\n"
            try:
                await asyncio.wait_for(self._closing.wait(), _LOOK_EVERY_S)
            except TimeoutError:
                continue

    def _inside(self, request: Request, page: Page, ask: Ask) -> str:
        try:
            with acting(ask.actor):
                return self._render(request, page, ask, page.read(self.desk, ask), "inside.html")
        except CeleriacError as error:
            return self._templates.get_template("error.html").render(
                **self._common(request, page.menu),
                error=error,
                is_live=True,
                is_streamed=True,
                around="inside.html",
            )


class _Files(StaticFiles):
    """The files of `static`, whose addresses begin with a digest of what is in them."""

    def __init__(self) -> None:
        super().__init__(directory=STATIC)

    def get_path(self, scope: Any) -> str:
        return super().get_path(scope).partition("/")[2]

    def file_response(self, *args: Any, **kwargs: Any) -> Response:
        response = super().file_response(*args, **kwargs)
        response.headers["cache-control"] = _KEPT_FOR_A_YEAR
        return response


def _ask(request: Request, form: Mapping[str, str] | None = None) -> Ask:
    return Ask(
        actor=request.state.actor,
        path=request.path_params,
        query=dict(request.query_params),
        form=form or {},
        root=request.scope.get("root_path", ""),
    )


async def _form(request: Request) -> dict[str, str]:
    """Read what was posted: a form, or an object of JSON; its values that are no texts stay JSON.

    Raises: ConsoleError if it is too long, or neither.
    """
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > _FORM_BYTES_MAX:
            raise ConsoleError(
                "CONSOLE-014", "What was sent is larger than 4 MiB.", fix="edit it with celeriac dead edit"
            )
    try:
        if not sends_json(request.headers):
            return dict(parse_qsl(body.decode(), keep_blank_values=True, errors="strict"))
        read = json.loads(body or b"{}")
    except (ValueError, RecursionError) as error:
        raise _unreadable() from error
    if not isinstance(read, dict):
        raise _unreadable()
    return {name: value if isinstance(value, str) else json.dumps(value) for name, value in read.items()}


def _unreadable() -> ConsoleError:
    return ConsoleError(
        "CONSOLE-015", "What was sent cannot be read.", fix="send a form, or one JSON object, as UTF-8"
    )


def _is_streamed(request: Request) -> bool:
    """Return whether an answer may go on for as long as somebody looks."""
    return WHOLE not in request.scope.get("extensions", {})


def _json(document: Any, status: int = 200) -> Response:
    plain = msgspec.to_builtins(document, enc_hook=str, str_keys=True)
    return Response(as_json(plain), status, media_type="application/json")


def _go(done: Done, root: str) -> Response:
    response = RedirectResponse(f"{root}{done.to}", HTTPStatus.SEE_OTHER)
    said = quote(done.said.encode("utf-8", "replace"))[:_SAID_CHARS_MAX]
    response.set_cookie(
        _SAID, said.rpartition("%")[0] if said[-2:-1] == "%" else said, 60, httponly=True, samesite="strict"
    )
    return response


def _status(error: CeleriacError) -> int:
    if isinstance(error, NotAllowed):
        return HTTPStatus.FORBIDDEN
    if error.code in _NOT_FOUND:
        return HTTPStatus.NOT_FOUND
    if isinstance(error, RecordsUnavailable | CoordinationUnavailable):
        return HTTPStatus.SERVICE_UNAVAILABLE
    return HTTPStatus.BAD_REQUEST
