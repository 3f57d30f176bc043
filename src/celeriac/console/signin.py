"""Signing in by OpenID Connect: the provider of `[console.oidc]` says who somebody is, and a signed cookie keeps it."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Mapping
from typing import Any

from authlib.integrations.starlette_client import OAuth, OAuthError  # type: ignore[import-untyped]
from joserfc.errors import JoseError
from starlette.middleware import Middleware
from starlette.middleware.sessions import SessionMiddleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.routing import Route

from celeriac.console.guard import SIGN_IN, SIGN_IN_DONE, SIGN_OUT
from celeriac.console.refusals import refusal
from celeriac.console.users import SIGNED_IN
from celeriac.errors import ConsoleError
from celeriac.events import emit
from celeriac.plan import Oidc
from celeriac.redaction import on_one_line

_COOKIE = "celeriac_session"
#: how long somebody stays signed in, whatever the provider has decided since, seconds
_LASTS_S = 10 * 3600


def sessions(oidc: Oidc) -> Middleware:
    """Return what reads and writes the cookie. Every process with the same plan reads it."""
    key = hashlib.sha256(f"celeriac console\0{oidc.client_secret}".encode()).hexdigest()
    return Middleware(
        SessionMiddleware,
        secret_key=key,
        session_cookie=_COOKIE,
        max_age=_LASTS_S,
        # Sent when the provider leads back here, and with no form of another site.
        same_site="lax",
        https_only=oidc.url.startswith("https:"),
    )


class SignIn:
    """The addresses of a provider's users."""

    def __init__(self, oidc: Oidc) -> None:
        self._oidc = oidc
        self._url = oidc.url.rstrip("/")
        self._again = f"begin again at {self._url}/"
        self._provider = OAuth().register(
            "console",
            client_id=oidc.client_id,
            client_secret=oidc.client_secret,
            server_metadata_url=f"{oidc.issuer.rstrip('/')}/.well-known/openid-configuration",
            client_kwargs={"scope": "openid email profile", "code_challenge_method": "S256", "timeout": 10},
        )
        self.routes = [
            Route(SIGN_IN, self._begin, methods=["GET"]),
            Route(SIGN_IN_DONE, self._finish, methods=["GET"]),
            Route(SIGN_OUT, self._leave, methods=["POST"]),
        ]

    async def _begin(self, request: Request) -> Response:
        request.session.clear()
        request.session["to"] = request.query_params.get("to", "/")[:2000]
        try:
            answer: Response = await self._provider.authorize_redirect(request, f"{self._url}{SIGN_IN_DONE}")
        except Exception as error:  # whatever the way to the provider, or what it answers, does
            return self._away(request, error)
        return answer

    async def _finish(self, request: Request) -> Response:
        to = str(request.session.get("to", "/"))
        try:
            name = self._name_in((await self._provider.authorize_access_token(request))["userinfo"])
        except (OAuthError, JoseError, ValueError, KeyError) as error:
            why = on_one_line(error)
            refused = ConsoleError("CONSOLE-031", f"You are not signed in: {why}.", fix=self._again)
            return self._refuse(request, error, refused, 403)
        except Exception as error:  # as above
            return self._away(request, error)
        request.session.clear()
        request.session[SIGNED_IN] = (name, time.time() + _LASTS_S)
        # Our own address before it: it leads to no other site.
        return RedirectResponse(f"{self._url}{to if to.startswith('/') else '/'}", 303)

    def _name_in(self, claims: Mapping[str, Any]) -> str:
        name = claims.get(self._oidc.user)
        if not isinstance(name, str) or not name:
            raise ValueError(f'the provider tells no "{self._oidc.user}" of its users')
        if self._oidc.user == "email" and claims.get("email_verified") is False:
            # Anybody could write it there.
            raise ValueError("the provider has not verified the e-mail address of this user")
        return name

    def _away(self, request: Request, error: Exception) -> Response:
        away = ConsoleError("CONSOLE-032", "The provider cannot be asked who you are now.", fix=self._again)
        return self._refuse(request, error, away, 503)

    def _refuse(self, request: Request, cause: Exception, error: ConsoleError, status: int) -> Response:
        emit("console", "console.not_signed_in", error=cause)
        return refusal(request.headers, error, status)

    async def _leave(self, request: Request) -> Response:
        request.session.clear()
        return PlainTextResponse(f"You are signed out.\nSign in: {self._url}/\n")
