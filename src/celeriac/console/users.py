"""Authentication by the plan's passwords and sessions, and each user's permissions."""

import base64
import binascii
import hmac
import ipaddress
import time
from collections.abc import Callable, Collection, Mapping, MutableMapping
from typing import Any

from celeriac.control.acting import ROLES, VERBS, Actor, Via, operating_system_user
from celeriac.plan import Console

Scope = MutableMapping[str, Any]
#: Returns the user of an ASGI request, or None to deny access.
Authenticator = Callable[[Scope], Actor | None]
#: The session key of the signed-in user's name, the session's expiry time, and the user's allowed groups.
SESSION_USER = "account"
#: The session key of the domain that the user's account belongs to, according to the provider.
SESSION_DOMAIN = "domain"

_PROXY_HEADERS = frozenset(
    {b"forwarded", b"via", b"x-real-ip", b"x-original-forwarded-for", b"cf-connecting-ip"}
)


class UserAuthenticator:
    """The users that `[console]` defines."""

    def __init__(self, console: Console) -> None:
        pairs = (entry.partition(":") for entry in console.auth.split(",") if entry)
        self._passwords = {name: password for name, _, password in pairs}
        self._console = console
        self._local_user = operating_system_user()
        self.uses_oidc = console.oidc is not None and bool(console.oidc.issuer)

    @property
    def requires_login(self) -> bool:
        """Whether passwords or single sign-on are configured."""
        return self.uses_oidc or bool(self._passwords)

    def authenticate(self, scope: Scope, authorization: str) -> Actor | None:
        """Return the user of a request. If no login is configured, a direct local request has full access."""
        if not self.requires_login:
            return Actor(self._local_user, "console") if is_local_request(scope) else None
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
                return self._user_with_role_permissions(names[0], "api") if names else None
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


def is_local_request(scope: Scope) -> bool:
    """Return whether a request comes directly from this host, and not through a proxy that runs on it."""
    if any(name in _PROXY_HEADERS or name.startswith(b"x-forwarded-") for name, _ in scope["headers"]):
        return False
    client = scope.get("client")
    if not client:  # a Unix socket
        return True
    try:
        address = ipaddress.ip_address(client[0])
    except ValueError:
        return False
    return bool((getattr(address, "ipv4_mapped", None) or address).is_loopback)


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
