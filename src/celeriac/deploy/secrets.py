"""Keeps the credentials that are written in a plan out of the rendered files."""

import re
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from celeriac.errors import DeployError
from celeriac.plan.document import read_plan_text
from celeriac.plan.report import PlanPath
from celeriac.plan.variables import expand_variables
from celeriac.redaction import has_named_secret, redacted

#: The plan keys whose whole value is a secret.
_SECRET_KEYS = (("security", "keys"), ("security", "signing_key"), ("oidc", "client_secret"))
#: The tables whose keys are settings or arguments. In the others, a key such as "token" is a name that the user chose.
_FREE_FORM_TABLES = frozenset(("celery", "kwargs"))
_REQUIRED_VARIABLE = re.compile(r"\$\{\w+\}")
#: A password can contain a slash, but digits before a slash are a port, and an @ after them is part of the path.
_URL_LOGIN = re.compile(
    r"(?P<scheme>\w+)://(?P<user>[^\s:/@]*)(?::(?!\d+[/?;,])(?P<password>(?:(?!://)[^@\n])*))?@"
)
#: A parameter of a query, or of a connection string such as Azure's "AccountName=shop;AccountKey=…".
_URL_PARAMETER = re.compile(r"(?<![\w.-])[\w.-]+=[^;&]*")


def plan_text_without_secrets(source: Path) -> str:
    """Return the text of a plan file, with any credentials in its comments hidden.

    Raises:
        DeployError: If a value or a variable's default, in any environment, contains a credential (DEPLOY-014).
    """
    return _remove_secrets(read_plan_text(source), source)


# Every pod template has a checksum of the text.
@lru_cache(maxsize=1)
def _remove_secrets(text: str, source: Path) -> str:
    document = tomllib.loads(text)
    for path, value in _iter_strings(document, ()):
        if contains_secret(path, value):
            raise DeployError(
                "DEPLOY-014",
                "the plan contains a password or a key, which would be copied into a ConfigMap",
                at=f"{source}, {'.'.join(map(str, path))}",
                fix='replace it with a variable that has no default, as in "redis://:${REDIS_PASSWORD}@HOST:6379/0"',
            )
    return _redact_comments(text, document)


def contains_secret(path: PlanPath, value: str) -> bool:
    """Return whether the unexpanded value of a plan key has a credential in its text or in a variable's default."""
    text = _REQUIRED_VARIABLE.sub("", expand_variables(value, {}, (), None))
    if path[-2:] in _SECRET_KEYS:
        return bool(text.strip(", "))
    if _FREE_FORM_TABLES.intersection(path):
        if text and has_named_secret(f"{path[-1]}=x"):
            return True
    elif path[-1] == "auth":
        return any(user.partition(":")[2].strip() for user in text.split(","))
    parameters = _URL_PARAMETER.findall(text.partition("://")[2] or text.partition("?")[2])
    return any(map(_is_secret_login, _URL_LOGIN.finditer(text))) or any(map(has_named_secret, parameters))


def _is_secret_login(login: re.Match[str]) -> bool:
    if login["password"] is None:
        # In an HTTP URL, such as a Sentry DSN, a user name without a password is a token.
        return login["scheme"] in ("http", "https") and bool(login["user"])
    # A password that repeats the user name, as in guest:guest, is a server's well-known default.
    return login["password"] not in ("", login["user"])


def _iter_strings(value: object, path: PlanPath) -> Iterator[tuple[PlanPath, str]]:
    if isinstance(value, str):
        yield path, value
    elif type(value) is int and "password" in str(path[-1]).lower():
        yield path, str(value)
    elif isinstance(value, list):
        for item in value:
            yield from _iter_strings(item, path)
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from _iter_strings(item, (*path, key))


def _redact_comments(text: str, document: dict[str, object]) -> str:
    for found in reversed(list(re.finditer("#", text))):
        start = found.start()
        comment = text[start:].partition("\n")[0]
        if (hidden := redacted(comment)) == comment:
            continue
        changed = text[:start] + hidden + text[start + len(comment) :]
        # A "#" can also be part of a string. It starts a comment only if the change leaves the values as they are.
        with suppress(tomllib.TOMLDecodeError):
            if tomllib.loads(changed) == document:
                text = changed
    return text
