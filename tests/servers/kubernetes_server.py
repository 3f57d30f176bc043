"""A real Kubernetes API server with etcd, on loopback. It has no controllers and no nodes, so no pod ever runs."""

import json
import os
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from servers.redis_server import free_port
from support.project import SOURCE, Project
from support.waiting import eventually

#: The directory with etcd, kube-apiserver, kubectl and helm. `scripts/test-versions cluster` sets this.
PROGRAMS_VARIABLE = "CELERIAC_TEST_KUBERNETES"
#: KEDA's own CRDs, as a file or a directory. Without them, the CRDs are made from Celeriac's schemas.
KEDA_VARIABLE = "CELERIAC_TEST_KEDA_CRDS"
_SCHEMAS = SOURCE / "celeriac" / "deploy" / "schemas"


class ApiServer:
    """Runs kubectl and Helm against the server, and against no other cluster."""

    def __init__(self, processes: Project, programs: Path) -> None:
        self._processes, self._programs = processes, programs

    def run(self, program: str, *arguments: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a client without checking its exit code."""
        return self._processes.run(
            str(self._programs / program), *map(str, arguments), within=180, stdin=stdin
        )

    def kubectl(self, *arguments: str | Path, stdin: str = "") -> str:
        """Run kubectl, which must succeed without a warning from the server, and return its output."""
        done = self.run("kubectl", "--warnings-as-errors", *arguments, stdin=stdin)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def helm(self, *arguments: str | Path) -> None:
        """Run Helm, which must succeed without a warning from the server."""
        done = self.run("helm", *arguments)
        assert (done.returncode, "Warning" in done.stderr) == (0, False), done.stderr

    def apply(self, *arguments: str | Path, stdin: str = "") -> str:
        """Run a server-side apply."""
        return self.kubectl("apply", "--server-side", "--validate=strict", *arguments, stdin=stdin)

    def create_namespace(self, name: str) -> None:
        """Create a namespace in which the server objects to pods that are not "restricted"."""
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}
        self.apply("--filename=-", stdin=json.dumps(namespace))


@contextmanager
def running_api_server(folder: Path) -> Iterator[ApiServer]:
    """Start the servers, and install the CRDs of KEDA and of the Prometheus operator."""
    if PROGRAMS_VARIABLE not in os.environ:
        pytest.skip("`scripts/test-versions cluster` runs this test")
    programs = Path(os.environ[PROGRAMS_VARIABLE])
    etcd, peers, port, token = (
        f"http://127.0.0.1:{free_port()}",
        f"http://127.0.0.1:{free_port()}",
        free_port(),
        secrets.token_hex(),
    )
    with closing(
        Project(folder, environ={"KUBECONFIG": str(folder / "config"), "HOME": str(folder)})
    ) as processes:
        # These would override the server in KUBECONFIG.
        processes.environ = {
            name: value for name, value in processes.environ.items() if not name.startswith("HELM_")
        }
        processes.write("config", json.dumps(_client_configuration(folder, port, token)))
        processes.write("tokens.csv", f"{token},admin,admin,system:masters\n")
        key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.TraditionalOpenSSL,
            serialization.NoEncryption(),
        )
        processes.write("accounts.key", key.decode())
        processes.start(
            str(programs / "etcd"), "--data-dir=etcd", "--unsafe-no-fsync",
            f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}", f"--listen-peer-urls={peers}",
            f"--initial-advertise-peer-urls={peers}", f"--initial-cluster=default={peers}",
        )  # fmt: skip
        running = processes.start(
            str(programs / "kube-apiserver"), f"--etcd-servers={etcd}", "--cert-dir=certificates",
            "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={port}",
            "--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.96.0.0/16",
            "--token-auth-file=tokens.csv", "--authorization-mode=RBAC", "--service-account-issuer=celeriac-test",
            "--service-account-key-file=accounts.key", "--service-account-signing-key-file=accounts.key",
        )  # fmt: skip
        server = ApiServer(processes, programs)

        def is_ready() -> bool:
            if not running.is_running():
                raise RuntimeError(running.log[-3000:])
            return server.run("kubectl", "get", "--raw=/readyz").returncode == 0

        eventually(is_ready, within=180, every=1)
        _install_custom_resources(server)
        yield server


def _client_configuration(folder: Path, port: int, token: str) -> dict[str, Any]:
    cluster = {
        "server": f"https://127.0.0.1:{port}",
        "certificate-authority": f"{folder}/certificates/apiserver.crt",
    }
    return {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }


def _install_custom_resources(server: ApiServer) -> None:
    keda = os.environ.get(KEDA_VARIABLE)
    if keda:
        server.run("kubectl", "apply", "--server-side", f"--filename={keda}").check_returncode()
    for file in _SCHEMAS.glob("*/*.json"):
        if not (keda and file.parent.name == "keda.sh"):
            server.apply(
                "--filename=-", stdin=json.dumps(_definition_from_schema(json.loads(file.read_text())))
            )
    server.kubectl("wait", "--for=condition=Established", "--timeout=120s", "--all", "crd")


def _definition_from_schema(schema: dict[str, Any]) -> dict[str, Any]:
    fields = schema["properties"]
    (group, version), kind = fields["apiVersion"]["const"].split("/"), fields["kind"]["const"]
    root = {"type": "object", "required": ["spec"], "properties": {"spec": _structural(fields["spec"])}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{kind.lower()}s.{group}"},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": f"{kind.lower()}s"},
            "versions": [
                {"name": version, "served": True, "storage": True, "schema": {"openAPIV3Schema": root}}
            ],
        },
    }


def _structural(schema: Any) -> Any:
    """Adapt a JSON Schema for a CRD, which needs explicit types and always rejects unknown fields."""
    if not isinstance(schema, dict):
        return schema
    if isinstance(schema.get("type"), list):
        return {"x-kubernetes-int-or-string": True}
    adapted = {key: _structural(value) for key, value in schema.items() if value is not False}
    return {"type": "string", **adapted} if "enum" in adapted else adapted
