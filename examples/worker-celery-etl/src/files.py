"""Atomic file writes, which never leave a partial file at the target path if the writer is killed."""

from pathlib import Path
from uuid import uuid4


def put(path: Path, content: bytes) -> Path:
    """Write a file atomically and return its path. Readers see either the old content or the new content."""
    path.parent.mkdir(parents=True, exist_ok=True)
    half = path.with_name(f".{path.name}.{uuid4().hex}")
    half.write_bytes(content)
    return half.replace(path)
