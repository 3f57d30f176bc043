"""Whether this is a POSIX system. Windows can send tasks to a server and run inline tests, but no workers."""

from celeriac.errors import AppError

try:
    import fcntl  # noqa: F401 - only its presence matters
    import resource  # noqa: F401
except ImportError:
    IS_POSIX = False
else:
    IS_POSIX = True


def require_posix(feature: str) -> None:
    """Raise `AppError` (APP-156) if this is not a POSIX system."""
    if not IS_POSIX:
        raise AppError(
            "APP-156",
            f"{feature} needs Linux or macOS",
            fix="on Windows, run it in WSL. Inline tests, and sending to a server such as Redis, work without WSL",
            is_permanent=True,
        )
