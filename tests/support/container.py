"""Simulated containers that need no container engine.

A Dockerfile's steps run in directories that stand in for those of the image. Each command sees only the variables,
files and packages that its container would have.
"""

import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from support.project import MARK, Project

CONSTRAINTS = Path(__file__).resolve().parents[2] / "constraints.txt"
#: The host's programs that every Debian image has too.
_SYSTEM = "/usr/local/bin:/usr/bin:/bin"


class Image:
    """The result of building a project's Dockerfile.

    `folder` stands in for /app. `environ` has the image's variables, with only its own programs on the PATH.
    """

    def __init__(self, dockerfile: Path, context: Path, root: Path) -> None:
        self._root, self._context = root, context
        self._ignored = [line for line in _lines(dockerfile.with_name(".dockerignore")) if line[0] != "#"]
        # This stands in for the base image's Python.
        subprocess.run([sys.executable, "-m", "venv", str(root / "python")], check=True)
        self.folder = root / "app"
        self.environ: dict[str, str] = {}
        for line in _instructions(dockerfile):
            word, _, rest = line.partition(" ")
            step = getattr(self, f"_{word.lower()}", None)
            if step is not None:
                step(rest)

    def _from(self, _: str) -> None:
        if self.folder.exists():
            shutil.rmtree(self.folder)
        self.folder.mkdir(parents=True)
        self.environ = {"PATH": f"{self._root / 'python' / 'bin'}:{_SYSTEM}", "LANG": "C.UTF-8"}

    def _env(self, rest: str) -> None:
        for each in shlex.split(rest):
            name, _, value = each.partition("=")
            self.environ[name] = self._here(value).replace("$PATH", self.environ["PATH"])

    def _copy(self, rest: str) -> None:
        if rest.startswith("--from="):
            return  # all stages have the same /venv here
        source, target = rest.split()
        place = Path(self._here(target)) if target.startswith("/") else self.folder / target
        if (self._context / source).is_file():
            place = place.parent if not target.endswith("/") else place
        for path in self._sent():
            if source == "." or path == source or path.startswith(f"{source}/"):
                inside = path if source == "." else path.removeprefix(source).strip("/") or Path(path).name
                (place / inside).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(self._context / path, place / inside)

    def _run(self, rest: str) -> None:
        if "useradd" in rest or "chown" in rest:
            return  # These steps need root. They create the user and the mount points.
        subprocess.run(
            ["sh", "-ec", self._here(rest)],
            cwd=self.folder,
            env={**self.environ, "PIP_CONSTRAINT": str(CONSTRAINTS)},
            check=True,
            timeout=600,
        )

    def _sent(self) -> Iterator[str]:
        """Return the project's files that .dockerignore does not exclude."""
        for file in sorted(self._context.rglob("*")):
            path = file.relative_to(self._context).as_posix()
            if file.is_file() and not self._is_ignored(path):
                yield path

    def _is_ignored(self, path: str) -> bool:
        ignored = False
        for line in self._ignored:
            pattern = re.escape(line.strip("!/")).replace(r"\*\*/", "(.*/)?").replace(r"\*", "[^/]*")
            if re.match(rf"{pattern}(/|\Z)", path):
                ignored = not line.startswith("!")
        return ignored

    def _here(self, text: str) -> str:
        for name in ("/venv", "/tmp/", "/app"):
            text = re.sub(rf"(?<![\w/]){re.escape(name)}", f"{self._root}{name}", text)
        return text


class Container(Project):
    """One container, with the image's files, its volumes and its variables.

    `variables` is its whole environment. `volumes` maps each project directory to the directory that stands in for
    its volume.
    """

    def __init__(
        self, image: Image, folder: Path, variables: Mapping[str, str], volumes: Mapping[str, Path]
    ) -> None:
        shutil.copytree(image.folder, folder, symlinks=True)
        super().__init__(folder, environ={})
        self.environ = {**image.environ, "HOME": str(folder), **variables, MARK: self.mark}
        for name, volume in volumes.items():
            volume.mkdir(parents=True, exist_ok=True)
            place = folder / name
            if place.is_dir():
                shutil.rmtree(place)
            place.parent.mkdir(parents=True, exist_ok=True)
            place.symlink_to(volume)
        self._before = self._files()

    def written(self) -> set[str]:
        """Return the files that were written outside the volumes, which a read-only container would not allow."""
        return {path for path in self._files() - self._before if not path.startswith("process-")}

    def _files(self) -> set[str]:
        return {path.relative_to(self.folder).as_posix() for path in self.folder.rglob("*")}


def _lines(file: Path) -> list[str]:
    return [line.strip() for line in file.read_text().splitlines() if line.strip()]


def _instructions(dockerfile: Path) -> list[str]:
    text = re.sub(r"^#.*\n", "", dockerfile.read_text(), flags=re.MULTILINE)
    return [line for line in re.sub(r"\\\n\s*", "", text).splitlines() if line.strip()]
