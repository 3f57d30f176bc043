"""Detects where Celeriac was installed from, so that generated files install the same distribution."""

import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Literal
from urllib.parse import unquote, urlsplit
lazy from importlib.metadata import distribution

import msgspec

from celeriac._version import __version__


class InstallSource(msgspec.Struct, frozen=True):
    """The source of the installed distribution.

    Attributes:
        kind: "index" (a package index), "url" (a repository or a remote file), "file" (a local wheel or source
            archive) or "folder" (a local checkout).
        version: Celeriac's version, such as "1.2.0".
        url: The URL for pip, pinned to a commit or digest if one is known. It is empty for an index.
        is_editable: Whether it is an editable install of a directory.
    """

    kind: Literal["index", "url", "file", "folder"]
    version: str
    url: str = ""
    is_editable: bool = False

    @property
    def path(self) -> Path | None:
        """The local file or directory, or None if the source is remote."""
        return Path(unquote(urlsplit(self.url).path)) if self.kind in ("file", "folder") else None

    def requirement(self, extras: Iterable[str] = (), operator: Literal["==", ">="] = "==") -> str:
        """Return a requirement for pip or requirements.txt that installs the same distribution.

        `operator` constrains the version if the source is a package index.
        """
        names = ",".join(sorted(extras))
        package = f"celeriac[{names}]" if names else "celeriac"
        return f"{package} @ {self.url}" if self.url else f"{package}{operator}{self.version}"


def read_install_source() -> InstallSource:
    """Return where Celeriac was installed from, such as a package index or a directory."""
    # The version in the metadata of an editable install is out of date after `git pull`.
    text = distribution("celeriac").read_text("direct_url.json")
    if not text:
        return InstallSource("index", __version__)
    return parse_direct_url_json(msgspec.json.decode(text), __version__)


def install_command(extra: str) -> str:
    """Return the command that adds an extra to the installed Celeriac."""
    source = read_install_source()
    if source.kind == "index":
        return f"pip install 'celeriac[{extra}]'"
    if source.kind == "folder":
        editable_flag = "--editable " if source.is_editable else ""
        return f"pip install {editable_flag}{shlex.quote(f'{source.path}[{extra}]')}"
    return f"pip install {shlex.quote(source.requirement([extra]))}"


def parse_direct_url_json(document: dict[str, Any], version: str) -> InstallSource:
    """Parse a direct_url.json file, as defined in the PyPA specification "Recording the Direct URL Origin"."""
    url = document["url"]
    fragments = [f"subdirectory={document['subdirectory']}"] if "subdirectory" in document else []
    if "vcs_info" in document:
        vcs = document["vcs_info"]
        # Older versions of pip refuse a requirement whose repository URL has no host.
        url = url.replace("file:///", "file://localhost/", 1) if url.startswith("file:///") else url
        return InstallSource(
            "url", version, f"{vcs['vcs']}+{url}@{vcs['commit_id']}{_join_url_fragment(fragments)}"
        )
    if "dir_info" in document:
        is_editable = bool(document["dir_info"].get("editable"))
        return InstallSource("folder", version, f"{url}{_join_url_fragment(fragments)}", is_editable)
    archive = document.get("archive_info", {})
    if digest := archive.get("hashes", {}).get("sha256"):
        fragments.append(f"sha256={digest}")
    kind: Literal["file", "url"] = "file" if url.startswith("file:") else "url"
    return InstallSource(kind, version, f"{url}{_join_url_fragment(fragments)}")


def _join_url_fragment(parts: list[str]) -> str:
    return f"#{'&'.join(parts)}" if parts else ""
