"""Media files. Writes are atomic, so readers never see a partial file."""

import tempfile
from pathlib import Path

from django.conf import settings


def write_whole(name: str, content: bytes) -> None:
    """Create or replace a file under MEDIA_ROOT."""
    path = Path(settings.MEDIA_ROOT) / name
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as new:
        new.write(content)
    Path(new.name).chmod(0o644)
    Path(new.name).replace(path)


def read(name: str) -> bytes:
    """Read a file below MEDIA_ROOT."""
    return (Path(settings.MEDIA_ROOT) / name).read_bytes()
