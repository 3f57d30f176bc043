"""The projects that this process has found to be Django sites, whose default database may have the outbox table."""

from pathlib import Path

SITE_OUTBOX_URL = "django://default"
_folders: set[Path] = set()


def register_django_site(folder: Path) -> None:
    """Give the plans in a folder the site's outbox, unless they have another."""
    _folders.add(folder.resolve())


def is_django_site(folder: Path) -> bool:
    """Return whether the plans in a folder have been given a site's outbox."""
    return bool(_folders) and (folder in _folders or folder.resolve() in _folders)
