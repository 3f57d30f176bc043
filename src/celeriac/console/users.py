"""Authentication by the plan's passwords, by sessions or by the owner's token, and each user's permissions."""

import base64
import binascii
import hmac
import time
from collections.abc import Callable, Collection, Mapping, MutableMapping
from typing import Any

from celeriac.control.acting import ROLES, VERBS, Actor, Via, operating_system_user
from celeriac.plan import Console
from celeriac.plan.tables.observing import parse_users

Scope = MutableMapping[str, Any]
#: Returns the user of an ASGI request, or None to deny access.
Authenticator = Callable[[Scope], Actor | None]
#: The session key of the signed-in user's name, the session's expiry time, and the user's allowed groups.
SESSION_USER = "account"
#: The session key of the domain that the user's account belongs to, according to the provider.
SESSION_DOMAIN = "domain"


class UserAuthenticator:
    """The users that `[console]` defines. If there are none, `token` identifies the user who started the console."""

    def __init__(self, console: Console, token: str | None) -> None:
        self._passwords = dict(parse_users(console.auth))
        self._token = token
        self._console = console
        self._owner = operating_system_user()
        self.uses_oidc = console.oidc is not None and bool(console.oidc.issuer)

    @property
    def requires_login(self) -> bool:
        """Whether passwords or single sign-on are configured."""
        return self.uses_oidc or bool(self._passwords)

    def find_owner(self, token: str, via: Via) -> Actor | None:
        """Return the user who started the console, with full access, if this is their token."""
        if self._token and not self.requires_login and _constant_time_equal(token, self._token):
            return Actor(self._owner, via)
        return None

    def authenticate(self, scope: Scope, authorization: str) -> Actor | None:
        """Return the user of a request's session or Authorization header."""
        if self.uses_oidc and not authorization:
            name, expires_at, groups = scope["session"].get(SESSION_USER) or ("", 0, ())
            if time.time() >= expires_at:
                return None
            # Checked on every request, so that removing a user from the plan ends their session.
            return authorize_oidc_user(self._console, name, groups, scope["session"].get(SESSION_DOMAIN, ""))
        scheme, _, credentials = authorization.partition(" ")
        match scheme.lower():
            case "basic":
                name, password = _decode_basic_auth(credentials)
                expected = self._passwords.get(name)
                # Compare for unknown names too, so that the response time does not reveal which names exist.
                is_correct = _constant_time_equal(password, expected if expected is not None else "\0")
                return (
                    self._user_with_role_permissions(name, "console")
                    if is_correct and expected is not None
                    else None
                )
            case "bearer":
                names = [
                    name
                    for name, password in self._passwords.items()
                    if _constant_time_equal(credentials, password)
                ]
                if names:
                    return self._user_with_role_permissions(names[0], "api")
                return self.find_owner(credentials, "api")
        return None

    def _user_with_role_permissions(self, name: str, via: Via) -> Actor:
        roles = self._console.roles
        return Actor(
            name, via, _permissions_from_roles_and_actions(roles.get(name, "viewer")) if roles else None
        )


def authorize_oidc_user(console: Console, name: str, groups: Collection[str], domain: str) -> Actor | None:
    """Return a provider's user with their permissions, or None if neither `roles` nor `allow` includes them.

    Args:
        console: The plan's settings.
        name: The value of the claim that identifies users.
        groups: The user's groups.
        domain: The domain that the account belongs to, or "" if there is none.
    """
    assert console.oidc is not None
    normalize = _lower_ascii if console.oidc.user == "email" else str
    roles: Mapping[str, str] = {normalize(user): role for user, role in console.roles.items()}
    user = normalize(name)
    if user in roles:
        return Actor(user, "console", _permissions_from_roles_and_actions(roles[user]))
    for entry in console.oidc.allow:
        if entry.startswith("group:"):
            matches = entry.removeprefix("group:") in groups
        elif entry.startswith("@"):
            # Other claims can look like an address, but the provider does not verify them.
            has_address = console.oidc.user == "email" and user.endswith(normalize(entry))
            matches = has_address and normalize(entry) == normalize(f"@{domain}")
        else:
            matches = entry in ("*", name) or normalize(entry) == user
        if matches:
            return Actor(user, "console", ROLES["viewer"])
    return None


def _permissions_from_roles_and_actions(grant: str) -> frozenset[str]:
    """Expand a comma-separated list of roles and actions."""
    words = [word.strip() for word in grant.split(",")]
    return frozenset(verb for word in words for verb in ROLES.get(word, {word}) if verb in VERBS)


def _lower_ascii(address: str) -> str:
    # str.lower() would make different addresses equal: it turns the Kelvin sign into "k".
    return "".join(char.lower() if char.isascii() else char for char in address)


def _decode_basic_auth(credentials: str) -> tuple[str, str]:
    try:
        name, _, password = base64.b64decode(credentials, validate=True).decode().partition(":")
    except binascii.Error, ValueError:
        return "", ""
    return name, password


def _constant_time_equal(first: str, second: str) -> bool:
    return hmac.compare_digest(first.encode(), second.encode())
