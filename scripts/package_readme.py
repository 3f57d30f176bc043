"""The build hook that turns the README into the package's description.

A package index cannot resolve the README's relative links. They become links to the built commit on GitHub, if the
clone comes from there. Otherwise the description names each file, which the source distribution contains.
"""

import re
import subprocess
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

GITHUB_REMOTE = re.compile(r"(?:[\w+]+://)?(?:[^@/]+@)?github\.com[:/]([\w.-]+/[\w.-]+?)(?:\.git)?/?")
RELATIVE_LINK = re.compile(r"(?P<image>!?)\[(?P<text>[^\]]*)\]\((?![a-z]+:|#)(?P<target>[^)\s]+)\)")
#: Package indexes do not choose a picture by colour scheme.
PICTURE = re.compile(r'<picture>.*?<img alt="([^"]*)" src="([^"]*)">\s*</picture>', re.DOTALL)


class ReadmeHook(MetadataHookInterface):
    """Sets the `readme` field of the package's metadata."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Add the description to the metadata."""
        metadata["readme"] = {"content-type": "text/markdown", "text": describe(Path(self.root))}


def describe(root: Path) -> str:
    """Return the README of a clone without relative links."""
    remote = GITHUB_REMOTE.fullmatch(_git(root, "remote", "get-url", "origin"))
    commit = _git(root, "rev-parse", "HEAD")

    def rewrite(link: re.Match[str]) -> str:
        image, text, target = link.groups()
        if remote is None:
            return "" if image else f"{text} (`{target.partition('#')[0]}`)"
        view = "raw" if image else "blob"
        return f"{image}[{text}](https://github.com/{remote[1]}/{view}/{commit}/{target})"

    readme = (root / "README.md").read_text(encoding="utf-8")
    return RELATIVE_LINK.sub(rewrite, PICTURE.sub(r"![\1](\2)", readme))


def _git(root: Path, *arguments: str) -> str:
    """Return the output of a git command, or "" if the directory is no clone or git is missing."""
    if not (root / ".git").exists():
        return ""
    try:
        result = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)
    except OSError:
        return ""
    return result.stdout.strip()
