"""Classification of Redis errors, by redis-py's exception class or the server's error code.

redis-py strips the code from errors that have their own class. Other errors (NOREPLICAS, BUSY, MISCONF) keep it, as do
the errors that Redis 6 wraps when they occur in a script.
"""

import re
from enum import Enum

from redis import exceptions

from celeriac.system.patterns import LazyPattern


class RedisErrorKind(Enum):
    """The reason why a command failed.

    Attributes:
        AWAY: The server is unreachable or temporarily not serving, or a provider's quota is used up.
        FULL: The server is out of memory.
        DENIED: The password is wrong or a permission is missing.
        WRONG: The command can never succeed.
        UNKNOWN: The reply is none of Redis's own. Each provider words its refusals differently, so this is an outage.
    """

    AWAY = "away"
    FULL = "full"
    DENIED = "denied"
    WRONG = "wrong"
    UNKNOWN = "unknown"

    @property
    def is_transient(self) -> bool:
        """Whether a retry can succeed without a configuration change."""
        return self in (RedisErrorKind.AWAY, RedisErrorKind.FULL, RedisErrorKind.UNKNOWN)


#: The errors that indicate a lost connection.
CONNECTION_ERRORS = (exceptions.ConnectionError, exceptions.TimeoutError, OSError)

# The order matters, because redis-py's authentication errors are subclasses of ConnectionError.
_BY_CLASS = (
    (exceptions.OutOfMemoryError, RedisErrorKind.FULL),
    (exceptions.AuthenticationError, RedisErrorKind.DENIED),
    (exceptions.AuthorizationError, RedisErrorKind.DENIED),
    (exceptions.NoPermissionError, RedisErrorKind.DENIED),
    (CONNECTION_ERRORS, RedisErrorKind.AWAY),
    (exceptions.ReadOnlyError, RedisErrorKind.AWAY),
    # Includes MASTERDOWN.
    (exceptions.ClusterDownError, RedisErrorKind.AWAY),
    (exceptions.TryAgainError, RedisErrorKind.AWAY),
    # Includes MOVED.
    (exceptions.AskError, RedisErrorKind.AWAY),
)
_BY_CODE = {
    "OOM": RedisErrorKind.FULL,
    **dict.fromkeys(("NOAUTH", "NOPERM", "WRONGPASS"), RedisErrorKind.DENIED),
    **dict.fromkeys(
        ("BUSY", "CLUSTERDOWN", "LOADING", "MASTERDOWN", "MISCONF", "NOREPLICAS", "READONLY", "TRYAGAIN"),
        RedisErrorKind.AWAY,
    ),
    **dict.fromkeys(("ASK", "MOVED"), RedisErrorKind.AWAY),
    **dict.fromkeys(("BUSYKEY", "CROSSSLOT", "NOPROTO", "NOSCRIPT", "WRONGTYPE"), RedisErrorKind.WRONG),
}
#: The code comes first, or after the prefix that Redis 6 or a redis-py pipeline adds.
_CODE = LazyPattern(r"(?:^|: -?)([A-Z]+) ")
#: A permission error inside a script has no code.
_SCRIPT_DENIED = "can't run this command"
#: A provider's quota has no code either. It is an outage, which ends with the next period or a larger subscription.
_QUOTA = LazyPattern(
    r"quota exceeded|max (\w+ )*(requests?|bandwidth|connections?) (limit )?exceeded|rate limit",
    re.IGNORECASE,
)
#: The errors without a code for which the request itself is to blame.
_BAD_REQUEST = LazyPattern(
    "|".join(
        (
            r"(unknown|unsupported) (redis |sub)?command|command is not available|not allowed (in cluster|from script)",
            r"wrong number of|syntax error|protocol error|no such key|undeclared key|non local key|same (hash )?slot",
            r"out of range|not an integer|not a (valid )?float|would overflow|invalid (expire|cursor|stream|db index)",
            r"(request|record|key) size (limit )?exceeded|maximum allowed size|too (large|big|many arguments)",
            r"error compiling script|user_script: ?\d+: \w|arguments must be strings|arrived after its deadline",
            r"cluster support disabled|without any password configured|no password is set",
        )
    ),
    re.IGNORECASE,
)


def classify_error(error: BaseException) -> RedisErrorKind:
    """Classify an exception raised by redis-py."""
    for kind, refusal in _BY_CLASS:
        if isinstance(error, kind):
            return refusal
    message = str(error)
    if _SCRIPT_DENIED in message:
        return RedisErrorKind.DENIED
    if _QUOTA.search(message):
        return RedisErrorKind.AWAY
    code = _CODE.search(message)
    if code and code[1] in _BY_CODE:
        return _BY_CODE[code[1]]
    # A pipeline puts the command, with the application's data, before the reply.
    reply = message.rpartition("of pipeline caused error: ")[2]
    if type(error) is exceptions.ResponseError and not _BAD_REQUEST.search(reply):
        return RedisErrorKind.UNKNOWN
    return RedisErrorKind.WRONG


def error_message(error: BaseException) -> str:
    """Return an error's message with its code restored and without a final period."""
    message = str(error).strip().rstrip(".") or type(error).__name__
    code = getattr(error, "status_code", None)
    return message if code in (None, "ERR") or message.startswith(code) else f"{code} {message}"
