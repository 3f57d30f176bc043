"""Unpacking of tar archives. `tarfile` has no filters before Python 3.11.4."""

from collections.abc import Iterable
from pathlib import Path
from tarfile import TarFile, TarInfo


def extract(archive: TarFile, folder: Path, members: Iterable[TarInfo] | None = None) -> None:
    """Write the regular files of an archive into a folder."""
    for member in archive if members is None else members:
        if member.isfile():
            path = (folder / member.name).resolve()
            assert path.is_relative_to(folder.resolve()), member.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read())
            path.chmod(member.mode & 0o755)
