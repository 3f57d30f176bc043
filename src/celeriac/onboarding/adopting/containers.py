"""The commands in Compose files and Kubernetes manifests, with the settings of their containers."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from celeriac.onboarding.adopting.services import Service, ServiceCommand, parse_timeout_s

_COMPOSE_STOP_TIMEOUT_S, _KUBERNETES_STOP_TIMEOUT_S = 10.0, 30.0
_PROBES = ("livenessProbe", "readinessProbe", "startupProbe")


def read_container_commands(text: str) -> list[ServiceCommand]:
    """Return the command of each Compose service or Kubernetes container, or [] for other YAML."""
    try:
        return [
            command
            for document in YAML().load_all(text)
            if isinstance(document, dict)
            for command in (_read_pods(document) if "kind" in document else _read_services(document))
        ]
    except (YAMLError, ValueError, KeyError, TypeError, AttributeError, RecursionError):
        return []


def _read_services(document: Any) -> Iterator[ServiceCommand]:
    services = document["services"]
    for name, service in services.items():
        keys = [key for key in ("entrypoint", "command") if service.get(key) is not None]
        if not keys:
            continue
        deploy = service.get("deploy") or {}
        replicas = deploy.get("replicas", service.get("scale"))
        timeout_s = parse_timeout_s(service.get("stop_grace_period"))
        read = {*keys, "deploy", "scale", "environment", "healthcheck"}
        read |= {"stop_grace_period"} if timeout_s is not None else set()
        variables = service.get("environment") or {}
        if isinstance(variables, list):
            variables = dict(str(item).partition("=")[::2] for item in variables)
        check = service.get("healthcheck") or {}
        positions = service.lc.data or {}
        yield (
            (positions[keys[-1]][0] if keys[-1] in positions else services.lc.line) + 1,
            " ".join(_join_words(service[key]) for key in keys),
            Service(
                name=f'service "{name}"',
                replicas=None if replicas is None else str(replicas),
                stop_timeout_s=timeout_s,
                default_stop_timeout_s=None if "stop_grace_period" in service else _COMPOSE_STOP_TIMEOUT_S,
                health_checks=()
                if not check or check.get("disable")
                else (_join_words(check.get("test", "")),),
                variables={str(key): str(value or "") for key, value in variables.items()},
                other_keys=(
                    *(str(key) for key in service if key not in read),
                    *(f"deploy.{key}" for key in deploy if key != "replicas"),
                ),
            ),
        )


def _read_pods(document: Any) -> Iterator[ServiceCommand]:
    workload = document.get("spec") or {}
    pod = (workload.get("template") or {}).get("spec") or workload
    timeout = "terminationGracePeriodSeconds"
    for container in pod.get("containers") or ():
        keys = [key for key in ("command", "args") if container.get(key)]
        if not keys:
            continue
        probes = [container[key] for key in _PROBES if key in container]
        yield (
            container.lc.line + 1,
            " ".join(_join_words(container[key]) for key in keys),
            Service(
                name=f'container "{container.get("name")}"',
                replicas=str(workload["replicas"]) if "replicas" in workload else None,
                stop_timeout_s=parse_timeout_s(pod.get(timeout)),
                default_stop_timeout_s=None if timeout in pod else _KUBERNETES_STOP_TIMEOUT_S,
                health_checks=tuple(
                    _join_words(probe.get("exec", {}).get("command", "")) for probe in probes
                ),
                variables={item["name"]: str(item.get("value", "")) for item in container.get("env") or ()},
                other_keys=(
                    *(str(key) for key in container if key not in (*keys, *_PROBES, "name", "env")),
                    *(str(key) for key in pod if key not in ("containers", timeout)),
                ),
            ),
        )


def _join_words(words: Any) -> str:
    return shlex.join(map(str, words)) if isinstance(words, list) else " ".join(str(words).split())
