"""The application's data directory and service addresses."""

import os
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Settings:
    """Settings from the environment. The default URLs point to the local servers in services/.

    Attributes:
        data: The directory for files.
        database_url: A PostgreSQL URL. If it is empty, a SQLite file in `data` is used.
        model_url: The URL of an OpenAI-compatible API.
        search_url: The HTTP URL of the search service.
        langfuse_host: The HTTP URL of Langfuse.
        smtp_url: The mail server, as "smtp://host:port".
    """

    data: Path
    database_url: str
    model_url: str
    search_url: str
    langfuse_host: str
    langfuse_keys: tuple[str, str]
    smtp_url: str

    def folder(self, name: str) -> Path:
        """Return a subdirectory of `data`, creating it if necessary."""
        folder = self.data / name
        folder.mkdir(parents=True, exist_ok=True)
        return folder


def settings() -> Settings:
    """Read the settings from the environment."""

    def say(name: str, default: str) -> str:
        # `celeriac render env` adds empty variables to .env.
        return os.environ.get(name) or default

    return Settings(
        data=Path(say("ASSISTANT_DATA", "data")),
        # The application shares a database with Celeriac's task history.
        database_url=say("STATE_URL", ""),
        model_url=say("MODEL_URL", "http://127.0.0.1:8081/v1"),
        search_url=say("SEARCH_URL", "http://127.0.0.1:8082"),
        langfuse_host=say("LANGFUSE_HOST", "http://127.0.0.1:8083"),
        langfuse_keys=(say("LANGFUSE_PUBLIC_KEY", "pk-local"), say("LANGFUSE_SECRET_KEY", "sk-local")),
        smtp_url=say("SMTP_URL", "smtp://127.0.0.1:8025"),
    )
