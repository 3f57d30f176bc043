"""Pods without a container engine, made from Linux namespaces.

Each container is process 1 of its own PID namespace, on a read-only root, with the user, volumes and variables of its
manifest. The host's /usr and this environment's Python stand in for the image's. The network is the host's loopback.
"""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from servers.redis_server import free_port
from support.programs import needed
from support.project import SOURCE, Project, Running
from support.waiting import eventually

_NAMESPACES = ("--mount", "--pid", "--uts")
_SYSTEM_FOLDERS = ("/usr", "/bin", "/sbin", "/lib", "/lib64")
_SYSTEM_PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_DEVICES = ("null", "zero", "random", "urandom")


def require_namespaces() -> None:
    """Skip the test unless this process may create namespaces and switch users."""
    command = [needed("unshare"), *_NAMESPACES, "--fork", "true"] if sys.platform == "linux" else None
    if (
        command is None
        or os.geteuid()
        or subprocess.run(command, capture_output=True, check=False).returncode
    ):
        pytest.skip("pods need root on Linux")


class RootFilesystem:
    """The last stage of a project's Dockerfile, with its RUN steps run inside the new root."""

    def __init__(self, project: Project, folder: Path) -> None:
        self.folder = folder
        shutil.copytree(project.folder, folder / "app", ignore=shutil.ignore_patterns(".celeriac", "*.log"))
        (folder / "etc").mkdir()
        (folder / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
        (folder / "etc/group").write_text("root:x:0:\n")
        (folder / "etc/hosts").write_text("127.0.0.1 localhost\n")
        (folder / "venv").symlink_to(sys.prefix)
        for name in ("tmp", "proc", "dev/shm"):
            (folder / name).mkdir(parents=True)
        for name in _DEVICES:
            (folder / "dev" / name).touch()
        stage = (project.folder / "Dockerfile").read_text().rpartition("\nFROM ")[2].replace("\\\n", "")
        [variables] = re.findall(r"^ENV (.*)", stage, re.MULTILINE)
        self.environ = dict(item.split("=", 1) for item in variables.replace("$PATH", _SYSTEM_PATH).split())
        for step in re.findall(r"^RUN (.*)", stage, re.MULTILINE):
            command = ["env", "-i", f"PATH={_SYSTEM_PATH}", "sh", "-ec", step]
            done = project.run(*self.isolate("build", {}, command, is_writable=True))
            assert done.returncode == 0, done.stderr

    def isolate(
        self, host: str, volumes: Mapping[str, Path], command: Sequence[str], *, is_writable: bool = False
    ) -> list[str]:
        """Return the command line that runs `command` in this root. Its mounts end with it."""
        root = str(self.folder)
        steps = [["hostname", host], ["mount", "--bind", root, root]]
        steps += [["mount", "--bind", str(source), root + path] for path, source in volumes.items()]
        for path in filter(os.path.isdir, (*_SYSTEM_FOLDERS, sys.base_prefix, sys.prefix, str(SOURCE))):
            steps += [["mkdir", "-p", root + path], ["mount", "--bind", "--read-only", path, root + path]]
        steps += [["mount", "--bind", f"/dev/{name}", f"{root}/dev/{name}"] for name in _DEVICES]
        steps += [
            ["mount", "-t", kind, kind, root + path]
            for kind, path in (("proc", "/proc"), ("tmpfs", "/dev/shm"))
        ]
        if not is_writable:
            steps.append(["mount", "-o", "remount,bind,ro", root])
        steps.append(["exec", "unshare", f"--root={root}", "--wd=/app", *command])
        script = "\n".join(map(shlex.join, steps))
        return ["unshare", *_NAMESPACES, "--fork", "--kill-child", "sh", "-ec", script]


class Pod:
    """The containers of one Deployment's pod, started as the kubelet would start them.

    Args:
        node: Owns the processes, and holds the volumes in its directory.
        image: The root of every container.
        name: The pod's host name.
        objects: The rendered objects by kind and name, and the "Secret" that the operator has created.
        deployment: The Deployment's name.
    """

    def __init__(
        self,
        node: Project,
        image: RootFilesystem,
        name: str,
        objects: Mapping[tuple[str, str], Any],
        deployment: str,
    ) -> None:
        self._node, self._image, self._name, self._objects = node, image, name, objects
        self._spec = objects["Deployment", deployment]["spec"]["template"]["spec"]
        [self._container] = self._spec["containers"]
        self._own_disk = node.folder / name
        self.port = free_port()
        self._sidecars = [self._start(container) for container in self._spec.get("initContainers", ())]
        self.main = self._start(self._container)

    def exec(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the main container."""
        return self._node.run(*self._enter(command))

    def wait_until_ready(self) -> Pod:
        """Wait for the readiness probe."""
        probe = self._container["readinessProbe"]

        def is_ready() -> bool:
            if not all(process.is_running() for process in (self.main, *self._sidecars)):
                raise RuntimeError("\n".join(process.log for process in (self.main, *self._sidecars)))
            if "exec" in probe:
                return self.exec(*probe["exec"]["command"]).returncode == 0
            return self.get(probe["httpGet"]["path"]) is not None

        eventually(is_ready, within=120, every=0.3)
        return self

    def get(self, path: str, headers: Mapping[str, str] | None = None) -> str | None:
        """Request a path from the pod's port. Return None if that fails."""
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", headers=dict(headers or {}))
        try:
            with urllib.request.urlopen(request, timeout=60) as reply:
                return str(reply.read().decode())
        except OSError:
            return None

    def delete(self) -> int:
        """Run preStop, send SIGTERM, delete the pod's own volumes, and return the main container's exit code."""
        if "lifecycle" in self._container:
            self.exec(*self._container["lifecycle"]["preStop"]["exec"]["command"])
        return self._end(signal.SIGTERM)

    def lose(self) -> None:
        """End the pod as the loss of its node would."""
        self._end(signal.SIGKILL)

    def _end(self, number: int) -> int:
        for container in (self.main, *self._sidecars):
            for first in container.family()[1:2]:
                with suppress(psutil.NoSuchProcess):
                    first.send_signal(number)
            container.wait(within=self._spec["terminationGracePeriodSeconds"])
        shutil.rmtree(self._own_disk)
        return self.main.wait()

    def _start(self, container: dict[str, Any]) -> Running:
        command = [
            re.sub(r"\A0\.0\.0\.0:\d+", f"127.0.0.1:{self.port}", word) for word in container["command"]
        ]
        volumes = {mount["mountPath"]: self._volume(mount) for mount in container["volumeMounts"]}
        return self._node.start(*self._image.isolate(self._name, volumes, self._as_user(container, command)))

    def _enter(self, command: Sequence[str]) -> list[str]:
        def first_process() -> int:
            # Until it has switched users, it may still be setting up its mounts.
            _, first, *_ = (*self.main.family(), None, None)
            assert first is not None, self.main.log
            assert first.uids().real, self.main.log
            return first.pid

        target = f"--target={eventually(first_process)}"
        return ["nsenter", target, *_NAMESPACES, "--root", "--wd", *self._as_user(self._container, command)]

    def _as_user(self, container: dict[str, Any], command: Sequence[str]) -> list[str]:
        context = self._spec["securityContext"]
        user = [
            f"--reuid={context['runAsUser']}",
            f"--regid={context['runAsGroup']}",
            f"--groups={context['fsGroup']}",
        ]
        environ = {
            **self._image.environ,
            "HOME": "/app",
            "HOSTNAME": self._name,
            **dict(self._variables(container)),
        }
        variables = [f"{name}={value}" for name, value in environ.items()]
        return ["setpriv", *user, "--no-new-privs", "--pdeathsig=keep", "env", "-i", *variables, *command]

    def _variables(self, container: dict[str, Any]) -> Iterator[tuple[str, str]]:
        for variable in container["env"]:
            if "value" in variable:
                yield variable["name"], variable["value"]
                continue
            reference = variable["valueFrom"]["secretKeyRef"]
            secret = self._objects["Secret", reference["name"]]
            if reference["key"] in secret or not reference["optional"]:
                yield variable["name"], secret[reference["key"]]

    def _volume(self, mount: dict[str, Any]) -> Path:
        [volume] = [item for item in self._spec["volumes"] if item["name"] == mount["name"]]
        claim = volume.get("persistentVolumeClaim")
        folder = self._node.folder / claim["claimName"] if claim else self._own_disk / volume["name"]
        folder.mkdir(parents=True, exist_ok=True)
        # A volume belongs to root, and the pod can write to it only through its fsGroup.
        os.chown(folder, 0, self._spec["securityContext"]["fsGroup"])
        folder.chmod(0o2775)
        if "configMap" in volume:
            for name, text in self._objects["ConfigMap", volume["configMap"]["name"]]["data"].items():
                (folder / name).write_text(text)
        return folder / str(mount.get("subPath", ""))
