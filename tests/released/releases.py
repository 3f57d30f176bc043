"""The recorded releases. Each has a directory in `fixtures`, which is named after its commit and is never edited."""

import io
import json
import subprocess
import tarfile
from pathlib import Path
from typing import Any, NamedTuple

REPOSITORY = Path(__file__).resolve().parents[2]
FIXTURES = Path(__file__).resolve().parent / "fixtures"
#: One line for each release, oldest first: its commit, and its version if it has one.
INDEX = FIXTURES / "releases.txt"


class Release(NamedTuple):
    """A commit that users may be running. A build between two versions has no `version`."""

    commit: str
    version: str | None = None

    @property
    def folder(self) -> Path:
        return FIXTURES / self.commit

    def read(self, file_name: str) -> Any:
        """Return one of its lists of names."""
        return json.loads((self.folder / file_name).read_text())


RELEASES = [Release(*line.split()) for line in INDEX.read_text().splitlines()]
#: The newest release that has a version.
PREVIOUS_RELEASE = next(release for release in reversed(RELEASES) if release.version)


def unpack(commit: str, folder: Path, *paths: str) -> None:
    """Write a commit's files, or only those under `paths`, to a folder."""
    command = ["git", "archive", commit, *paths]
    packed = subprocess.run(command, cwd=REPOSITORY, stdout=subprocess.PIPE, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        archive.extractall(folder)
