"""Creation of files and directories that only their owner can access.

Celeriac's files contain task arguments, results and locks. Another user could also slow a worker down by reading
its pipe, or block it by locking its database. If a directory is deliberately shared with a group (`chmod 2770`),
everything created in it inherits the group's permissions.
"""

import os
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile

from celeriac.system.posix import IS_POSIX

#: The directory that contains a project's private state.
STATE_FOLDER = ".celeriac"


def open_anonymous_file() -> int:
    """Return the descriptor of an anonymous file, which is in memory if this Python has `memfd_create`."""
    if sys.platform == "linux" and hasattr(os, "memfd_create"):
        return os.memfd_create("celeriac-slot-file", os.MFD_CLOEXEC)
    with TemporaryFile(buffering=0) as file:
        return os.dup(file.fileno())


def make_private_folder(path: Path) -> None:
    """Create a directory and any missing parents. Restrict a `.celeriac/` in its path if others can access it.

    Raises:
        OSError: If the directory cannot be created.
    """
    for directory in (path, *path.parents):
        if directory.name == STATE_FOLDER and directory.is_dir():
            _revoke_other_users_access(directory)
    if not path.is_dir():
        make_private_folder(path.parent)
        group_bits = _inherited_group_permissions(path.parent)
        path.mkdir(mode=0o700, exist_ok=True)
        if group_bits:
            path.chmod(stat.S_IMODE(path.stat().st_mode) | group_bits | 0o010)


def make_private_file(path: Path) -> None:
    """Create an empty file if it is missing, for this user and any group that shares its folder."""
    make_empty_file(path, lambda: 0o600 | _inherited_group_permissions(path.parent))


def make_empty_file(path: Path, read_mode: Callable[[], int]) -> None:
    """Create an empty file if it is missing. Errors are ignored, because the next `open` reports them.

    An existing file is not opened, because closing it would release this process's locks on it.
    """
    with suppress(OSError):
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            if IS_POSIX:
                os.fchmod(descriptor, read_mode())
        finally:
            os.close(descriptor)


def open_private_file(path: Path, flags: int) -> int:
    """Open a file with `os.open` flags, creating it if necessary, and return a close-on-exec descriptor.

    Raises:
        OSError: If the file cannot be opened.
    """
    make_private_file(path)
    return os.open(path, flags | os.O_CREAT, 0o600)


def replace_file_atomically(path: Path, content: bytes) -> None:
    """Replace a file's content atomically, so that readers never see a partial write.

    Raises:
        OSError: If the file cannot be written.
    """
    draft = path.with_name(f"{path.name}.{os.getpid()}.new")
    make_private_file(draft)
    draft.write_bytes(content)
    draft.replace(path)


def _revoke_other_users_access(folder: Path) -> None:
    """Revoke other users' access to a directory, and the group's access too unless it is setgid."""
    found = folder.stat()
    if IS_POSIX and found.st_uid == os.geteuid() and found.st_mode & stat.S_IRWXO:
        retained_bits = stat.S_ISGID | stat.S_IRWXG if found.st_mode & stat.S_ISGID else 0
        with suppress(OSError):  # the file system may not support permissions
            folder.chmod(stat.S_IMODE(found.st_mode) & (stat.S_IRWXU | retained_bits))


def _inherited_group_permissions(folder: Path) -> int:
    """Return the group permissions for new files in a directory, or 0 if it is not shared with a group."""
    mode = folder.stat().st_mode
    is_shared = mode & stat.S_ISGID or not mode & stat.S_IRWXO
    return mode & 0o060 if is_shared else 0
