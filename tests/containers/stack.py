"""A project that is deployed with the steps of the Compose guide."""

import json
import os
import re
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML

from celeriac.deploy.dependencies import declared_dependencies
from containers.engines import Docker, run_command
from support.project import PROGRAMS
from support.waiting import eventually

PASSWORD = "s3cret"
WITHIN_S = 600.0
_REQUEST = """\
import sys, urllib.request as u
body = sys.argv[2].encode() or None
print(u.urlopen(u.Request(sys.argv[1], body, {"Content-Type": "application/json"}), timeout=60).read().decode())
"""


class Stack:
    """A project's directory, its image and its containers."""

    def __init__(self, engine: Docker, folder: Path, wheel: Path, options: Sequence[str]) -> None:
        self.engine, self.folder, self._wheel = engine, folder, wheel
        #: The command that renders the files.
        self.celeriac: list[object] = [PROGRAMS / "celeriac", *options]
        #: Whether the project brings the `.env.example` and the `compose.override.yaml` to deploy it with.
        self.has_own_files = False

    @property
    def _override_name(self) -> str:
        return "compose.test.yaml" if self.has_own_files else "compose.override.yaml"

    def write(self, files: Mapping[str, str]) -> None:
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def render(self, *arguments: str) -> str:
        variables = {"PATH": os.environ["PATH"], "PYTHONDONTWRITEBYTECODE": "1"}
        return run_command([*self.celeriac, "render", *arguments], cwd=self.folder, env=variables)

    def build(self, variables: Mapping[str, str] = {}, more_services: Mapping[str, Any] = {}) -> None:
        """Render the files, fill in `.env` with passwords and `variables`, and build the image."""
        (self.folder / "wheels").mkdir(exist_ok=True)
        shutil.copy(self._wheel, self.folder / "wheels")
        for target in ("dockerfile", "compose"):
            self.render(target, "--output", ".")
        values = {"FLOWER_BASIC_AUTH": f"ann:{PASSWORD}", **variables}

        def fill_in(line: re.Match[str]) -> str:
            is_secret = line[1].endswith(("_PASSWORD", "SECRET_KEY"))
            return line[0] + values.get(line[1], PASSWORD if is_secret else "")

        blank = (self.folder / ".env.example").read_text() if self.has_own_files else self.render("env")
        self.write({".env": re.sub(r"^(\w+)=$", fill_in, blank, flags=re.MULTILINE)})
        services = self._read_services("compose.yaml")
        self._write_override(services, more_services)
        if self.has_own_files:
            more_services = {**more_services, **self._read_services("compose.override.yaml")}
        self.engine.provide_images(
            service.get("image", "") for service in (*services.values(), *more_services.values())
        )
        self.engine.build(self.folder, services["recorder"]["image"], self._requirements())

    def _read_services(self, name: str) -> dict[str, Any]:
        return dict(YAML(typ="safe", pure=True).load(self.folder / name)["services"])

    def _write_override(self, services: Mapping[str, Any], more_services: Mapping[str, Any]) -> None:
        lines = [f"  {name}: {json.dumps(service)}\n" for name, service in more_services.items()]
        if not self.engine.has_cgroups:
            limited = [name for name, service in services.items() if "resources" in service.get("deploy", {})]
            lines += [f"  {name}:\n    deploy:\n      resources: !reset null\n" for name in limited]
        self.write({self._override_name: "services:\n" + "".join(lines) if lines else "services: {}\n"})

    def _requirements(self) -> list[str]:
        """Return what the Dockerfile installs, with the wheel in place of Celeriac's name."""
        text = (self.folder / "Dockerfile").read_text()
        listed = [
            *re.findall(r"celeriac-[^']*\.whl(?:\[.*\])?", text),
            *declared_dependencies(self.folder).requirements,
            *" ".join(re.findall(r"imports these too.\nRUN pip install (.*)", text)).replace("'", "").split(),
        ]
        extras = [re.search(r"\[.*\]|$", line) for line in listed if line.startswith("celeriac")]
        wheel = self.folder.parent / self._wheel.name
        shutil.copy(self._wheel, wheel)
        return [
            *(f"{wheel}{found[0]}" for found in extras if found),
            *(line for line in listed if line and not line.startswith("celeriac")),
        ]

    def compose(self, *arguments: str, check: bool = True) -> str:
        files = ("compose.yaml", "compose.override.yaml", self._override_name) if self.has_own_files else ()
        command = [*self.engine.compose_command(), *(f"--file={name}" for name in files)]
        return self.engine.run(*command, *arguments, cwd=self.folder, check=check)

    def up(self, *arguments: str) -> None:
        """Start the services, and wait until all of them are healthy. The release command must have succeeded."""
        self.compose("up", "--detach", "--no-build", *arguments)
        eventually(lambda: not self.unhealthy(), within=WITHIN_S, every=5)

    def up_with_one_worker_per_pool(self) -> None:
        """Like `up`, for a production plan whose replicas would not fit on a small machine."""
        services = self._read_services("compose.yaml")
        scaled = [
            name for name, service in services.items() if service.get("deploy", {}).get("replicas", 1) > 1
        ]
        self.up(*(f"--scale={name}=1" for name in scaled))

    def containers(self, *services: str) -> list[dict[str, Any]]:
        ids = self.compose("ps", "--all", "--quiet", *services).split()
        return list(json.loads(self.engine.cli("inspect", *ids))) if ids else []

    def unhealthy(self) -> list[str]:
        """Return the containers that are not healthy yet. One that has crashed fails the test."""
        names = []
        for container in self.containers():
            name, state = container["Name"], container["State"]
            if container["RestartCount"] or state["ExitCode"]:
                # `eventually` would take an AssertionError as a reason to keep waiting.
                raise RuntimeError(f"{name} has crashed")
            if container["Config"].get("Healthcheck") and state["Health"]["Status"] != "healthy":
                names.append(name)
        return names

    def exec(self, service: str, *command: str, check: bool = True) -> str:
        return self.compose("exec", "-T", service, *command, check=check)

    def send(self, task: str, *arguments: str) -> str:
        """Send a task from the recorder's container, and return its result. A failed task fails the test."""
        return self.exec("recorder", "celeriac", "send", task, *arguments, "--wait", "300").strip()

    def request(self, path: str, body: str = "") -> Any:
        """Request JSON from the web server, from another container."""
        return json.loads(
            self.exec("recorder", "python", "-c", _REQUEST, f"http://web-server:8000{path}", body)
        )

    def close(self) -> None:
        if (self.folder / self._override_name).exists():
            # pytest shows this if the test has failed.
            sys.stdout.write(self.compose("logs", "--tail", "25", check=False))
            self.compose("down", "--volumes", "--timeout", "0", check=False)
        shutil.rmtree(self.folder, ignore_errors=True)
