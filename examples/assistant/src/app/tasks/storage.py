"""Compressed, content-addressed storage for uploads."""

import gzip
import hashlib
from pathlib import Path

from sqlalchemy import text

import celeriac
from app.core.rows import rows
from app.core.settings import settings


@celeriac.task
def store(path: str) -> str:
    """Compress and store an upload, and return the SHA-256 digest that `read` takes.

    Identical files are stored once. The original upload remains until the cleanup task deletes it.
    """
    upload = Path(path)
    content = upload.read_bytes()
    digest = hashlib.sha256(content).hexdigest()
    place = _place(digest)
    if not place.exists():
        draft = place.with_suffix(".draft")
        draft.write_bytes(gzip.compress(content, mtime=0))
        draft.replace(place)
    with rows() as db:
        db.execute(
            text("INSERT INTO objects VALUES (:sha256, :name, :bytes) ON CONFLICT DO NOTHING"),
            {"sha256": digest, "name": upload.name, "bytes": len(content)},
        )
    return digest


def read(digest: str) -> bytes:
    """Return a stored file's content."""
    return gzip.decompress(_place(digest).read_bytes())


def _place(digest: str) -> Path:
    return settings().folder(f"objects/{digest[:2]}") / f"{digest[2:]}.gz"
