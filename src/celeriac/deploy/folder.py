"""Writing rendered files to a directory without overwriting manual edits."""

from __future__ import annotations

import difflib
import hashlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec

from celeriac.errors import DeployError

#: Stores the SHA-256 of each file as it was last rendered, by target and path.
CHECKSUMS_FILE = ".celeriac-rendered.json"


class WriteResult(msgspec.Struct, frozen=True, kw_only=True):
    """The relative paths of the files that a write created, changed, left unchanged or removed."""

    new: tuple[str, ...] = ()
    changed: tuple[str, ...] = ()
    same: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()


class RenderedFolder:
    """The rendered files of one target in a directory. Other targets may share the directory."""

    def __init__(self, folder: Path, target: str) -> None:
        self._folder = folder
        self._target = target
        self._checksums = _read_rendered_hashes(folder / CHECKSUMS_FILE)

    def diff_lines(self, files: Mapping[str, str]) -> Iterator[str]:
        """Yield the lines of a unified diff from the files on disk to the rendered files."""
        for path in sorted({*files, *self._files_no_longer_rendered(files)}):
            old, new = self._read_file(path), files.get(path)
            if old == new:
                continue
            yield from difflib.unified_diff(
                (old or "").splitlines(),
                (new or "").splitlines(),
                f"{path} (on disk)" if old is not None else "/dev/null",
                f"{path} (rendered)" if new is not None else "/dev/null",
                lineterm="",
            )

    def manually_edited_files(self, files: Mapping[str, str]) -> tuple[str, ...]:
        """Return the files on disk that match neither their previous rendering nor the new one."""
        return tuple(
            path
            for path in sorted({*files, *self._files_no_longer_rendered(files)})
            if self._was_file_edited_by_hand(path, files.get(path))
        )

    def write(self, files: Mapping[str, str], *, force: bool = False) -> WriteResult:
        """Write the files, and delete previously rendered files that are no longer generated.

        Raises:
            DeployError: If a file was edited and `force` is false (DEPLOY-002), in which case nothing is written, or if
                the directory is not writable (DEPLOY-003).
        """
        edited = self.manually_edited_files(files)
        if edited and not force:
            raise DeployError(
                "DEPLOY-002",
                f"{len(edited)} file{'s were' if len(edited) > 1 else ' was'} edited after rendering: "
                f"{', '.join(edited)}",
                at=str(self._folder),
                fix="review the edits with --diff and move them into the plan, or overwrite them with --force",
            )
        before = {path: self._read_file(path) for path in files}
        obsolete = tuple(self._files_no_longer_rendered(files))
        try:
            for path, text in files.items():
                if before[path] != text:
                    _write_atomically(self._folder / path, text)
            for path in obsolete:
                (self._folder / path).unlink(missing_ok=True)
            self._checksums[self._target] = {path: _sha256_hex(text) for path, text in files.items()}
            _write_atomically(
                self._folder / CHECKSUMS_FILE,
                msgspec.json.format(msgspec.json.encode(self._checksums), indent=2).decode() + "\n",
            )
        except OSError as error:
            raise DeployError(
                "DEPLOY-003",
                f"the files cannot be written: {error.strerror or error}",
                at=str(error.filename or self._folder),
                fix="pass a writable directory to --output",
            ) from error
        return WriteResult(
            new=tuple(path for path, old in before.items() if old is None),
            changed=tuple(path for path, old in before.items() if old is not None and old != files[path]),
            same=tuple(path for path, old in before.items() if old == files[path]),
            removed=obsolete,
        )

    def _files_no_longer_rendered(self, files: Mapping[str, str]) -> Iterator[str]:
        """Yield the previously rendered files that still exist but are no longer generated."""
        for path in self._checksums.get(self._target, {}):
            if path not in files and (self._folder / path).is_file():
                yield path

    def _was_file_edited_by_hand(self, path: str, rendered: str | None) -> bool:
        found = self._read_file(path)
        if found is None or found == rendered:
            return False
        return _sha256_hex(found) != self._checksums.get(self._target, {}).get(path)

    def _read_file(self, path: str) -> str | None:
        try:
            return (self._folder / path).read_text()
        except FileNotFoundError:
            return None
        except (OSError, UnicodeDecodeError) as error:
            raise DeployError(
                "DEPLOY-004",
                f"an existing file cannot be read: {error}",
                at=str(self._folder / path),
                fix="move the file, or pass another directory to --output",
            ) from error


def _read_rendered_hashes(file: Path) -> dict[str, dict[str, str]]:
    try:
        return msgspec.json.decode(file.read_bytes(), type=dict[str, dict[str, str]])
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.DecodeError) as error:
        raise DeployError(
            "DEPLOY-005",
            f"the checksums of the rendered files cannot be read: {error}",
            at=str(file),
            fix="delete this file; files that differ from the new output then count as edited",
        ) from error


def _write_atomically(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    draft = file.with_name(f".{file.name}.{os.getpid()}")
    try:
        draft.write_text(text)
        draft.replace(file)
    finally:
        draft.unlink(missing_ok=True)


def _sha256_hex(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
