"""Debian root directories for the container tests, made by unpacking packages without running their scripts."""

import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path

#: The users that the servers' packages would have created, with their ids.
_SERVER_USERS = {"redis": 901, "postgres": 902, "rabbitmq": 903}
#: Large dependencies that nothing here loads.
_SKIPPED = ("libllvm", "libz3", "libperl", "perl-modules", "locales", "usrmerge")
_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


def unpack_root(root: Path, suite: str, packages: Iterable[str]) -> Path:
    """Create `root` from the host's Debian mirror, unless it exists."""
    if root.exists():
        return root
    draft, downloads = root.with_name(f"{root.name}-draft"), root.with_name(f"{root.name}-apt")
    shutil.rmtree(draft, ignore_errors=True)
    for name in ("bin", "sbin", "lib", "lib64"):
        (draft / "usr" / name).mkdir(parents=True)
        (draft / name).symlink_to(f"usr/{name}")
    for package in _download(downloads, suite, packages):
        with subprocess.Popen(["dpkg-deb", "--fsys-tarfile", package], stdout=subprocess.PIPE) as archive:
            tar = ["tar", "--extract", "--keep-directory-symlink", "--exclude=./usr/share/[dl]oc*"]
            subprocess.run(tar, stdin=archive.stdout, cwd=draft, check=True)
    _configure(draft)
    shutil.rmtree(downloads)
    return draft.rename(root)


def _download(folder: Path, suite: str, packages: Iterable[str]) -> list[Path]:
    for name in ("lists", "archives"):
        (folder / name / "partial").mkdir(parents=True, exist_ok=True)
    (folder / "status").write_text("")
    (folder / "sources.list").write_text(f"deb [signed-by={_KEYRING}] {_mirror()} {suite} main\n")
    settings = {
        "Dir::State": folder,
        "Dir::State::status": folder / "status",
        "Dir::Cache": folder,
        "Dir::Etc::SourceList": folder / "sources.list",
        "Dir::Etc::SourceParts": "-",
        "Acquire::Languages": "none",
        "Acquire::GzipIndexes": "false",
    }
    apt = ["apt-get", "-qq", *(f"--option={name}={value}" for name, value in settings.items())]
    subprocess.run([*apt, "update", "--error-on=any"], check=True)
    install = ["install", "--download-only", "--no-install-recommends", "?essential", "mawk", *packages]
    subprocess.run([*apt, *install], check=True)
    return [file for file in sorted(folder.glob("archives/*.deb")) if not file.name.startswith(_SKIPPED)]


def _mirror() -> str:
    command = ["apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)"]
    addresses = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    return next(address for address in addresses if address.rstrip("/").endswith("/debian"))


def _configure(root: Path) -> None:
    """Do the little that the packages' install scripts are needed for."""
    users = (root / "usr/share/base-passwd/passwd.master").read_text()
    groups = (root / "usr/share/base-passwd/group.master").read_text()
    for name, number in _SERVER_USERS.items():
        users += f"{name}:*:{number}:{number}::/var/lib/{name}:/bin/sh\n"
        groups += f"{name}:*:{number}:\n"
    files = {"passwd": users, "group": groups, "hosts": "127.0.0.1 localhost\n", "resolv.conf": ""}
    for name, text in files.items():
        (root / "etc" / name).write_text(text)
    (root / "usr/bin/awk").symlink_to("mawk")
