"""Database settings: DATABASE_URL if it is set, and otherwise a SQLite file in the project directory."""

from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit


def database(url: str, folder: Path) -> dict[str, Any]:
    """Return Django's database settings for a URL such as "postgresql://user:password@host:5432/name"."""
    if not url:
        # A transaction acquires the write lock before it reads, and waits long enough for a task to finish.
        options = {
            "timeout": 30,
            "transaction_mode": "IMMEDIATE",
            "init_command": "PRAGMA journal_mode = WAL",
        }
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": folder / "showcase.db", "OPTIONS": options}
    parts = urlsplit(url)
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": unquote(parts.path.lstrip("/")),
        "USER": unquote(parts.username or ""),
        "PASSWORD": unquote(parts.password or ""),
        "HOST": parts.hostname or "",
        "PORT": parts.port or "",
    }
