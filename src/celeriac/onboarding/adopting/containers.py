"""The commands in Compose files, Kubernetes manifests and Dockerfiles, with the settings of their containers."""

import json
import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from celeriac.onboarding.adopting.services import Service, ServiceCommand, parse_assignments, parse_timeout_s

_COMPOSE_STOP_TIMEOUT_S, _KUBERNETES_STOP_TIMEOUT_S = 10.0, 30.0
_PROBES = ("livenessProbe", "readinessProbe", "startupProbe")
_POD_TIMEOUT = "terminationGracePeriodSeconds"
#: Parsing YAML is slow, so fixtures, translations and API descriptions are skipped.
_RELEVANT = re.compile(
    rf"(?i:celery)|{_POD_TIMEOUT}|^\W?(?:services|patches\w*|replicas):|^kind: *\W?(?:Deployment|\w+Set|Pod)\b",
    re.MULTILINE,
)
_MALFORMED = (YAMLError, ValueError, LookupError, TypeError, AttributeError, RecursionError)

#: Returns the documents of one of the project's YAML files.
type _Loader = Callable[[Path], list[Any]]


class _Definition(msgspec.Struct, frozen=True, kw_only=True):
    """What one file specifies for a container.

    Attributes:
        owner: "service/NAME" or "workload/NAME". For a Kustomize patch, it is a regular expression.
        container: The container's name in its pod, or None for settings that apply to all containers.
    """

    path: Path
    line: int
    owner: str
    service: Service
    container: str | None = None
    entrypoint: str | None = None
    arguments: str | None = None

    @property
    def has_command(self) -> bool:
        return self.entrypoint is not None or self.arguments is not None

    def shares_owner(self, other: _Definition) -> bool:
        with suppress(re.error):
            return self.path != other.path and bool(re.fullmatch(self.owner, other.owner))
        return False


def read_container_commands(texts: Mapping[Path, str]) -> dict[Path, list[ServiceCommand]]:
    """Return the commands of the Compose services and Kubernetes containers in each of a project's YAML files.

    Only a command line says which files are used together, so every file that names a service may apply to it.
    """

    @cache
    def load(path: Path) -> list[object]:
        return list(YAML().load_all(texts.get(Path(os.path.normpath(path)), "")))

    definitions: list[_Definition] = []
    for path, text in texts.items():
        if _RELEVANT.search(text):
            with suppress(*_MALFORMED):
                definitions += list(_read_file(path, load))
    commands: dict[Path, list[ServiceCommand]] = {}
    for definition in definitions:
        if definition.has_command:
            others = [other for other in definitions if other.shares_owner(definition)]
            commands.setdefault(definition.path, []).append(_combine(definition, others))
    return commands


def _combine(own: _Definition, others: Sequence[_Definition]) -> ServiceCommand:
    """Return a container's command, with what other files specify for its service or its pod."""
    same = [other for other in others if other.container in (None, own.container)]
    entrypoint = own.entrypoint
    if entrypoint is None and "celery" not in (own.arguments or "").partition(" ")[0]:
        entrypoint = next((other.entrypoint for other in same if "celery" in (other.entrypoint or "")), None)
    overrides = {}
    for other in others:
        at, service = f"{other.path}:{other.line}", other.service
        # Another command's settings are reported with that command, but its stop timeout may apply here too.
        overrides[at] = (
            service
            if other in same and not other.has_command
            else Service(
                stop_timeout_s=service.stop_timeout_s, default_stop_timeout_s=service.default_stop_timeout_s
            )
        )
    command = " ".join(filter(None, (entrypoint, own.arguments)))
    return own.line, command, msgspec.structs.replace(own.service, overrides=overrides)


def _read_file(path: Path, load: _Loader) -> Iterator[_Definition]:
    for document in filter(_mapping, load(path)):
        if path.stem == "kustomization":
            yield from _read_kustomization(path, document, load)
        elif "kind" in document:
            yield from _read_pods(path, document)
        elif "services" in document:
            yield from _read_services(path, document["services"], load)
        elif "compose" in path.name:  # The first version of the format has no `services` key.
            yield from _read_services(path, document, load)


def _read_services(path: Path, services: Any, load: _Loader) -> Iterator[_Definition]:
    for name, written in services.items():
        if not _mapping(written):
            continue
        service = _resolve_extends(path, written, load)
        deploy = _mapping(service.get("deploy"))
        replicas = deploy.get("replicas", service.get("scale"))
        timeout_s = parse_timeout_s(service.get("stop_grace_period"))
        read = {"entrypoint", "command", "deploy", "scale", "environment", "healthcheck"}
        read |= {"stop_grace_period"} if timeout_s is not None else set()
        check = _mapping(service.get("healthcheck"))
        positions = written.lc.data or {}
        position = positions.get("command") or positions.get("entrypoint") or [written.lc.line]
        has_default_timeout = service.keys().isdisjoint(("stop_grace_period", "extends"))
        yield _Definition(
            path=path,
            line=position[0] + 1,
            owner=f"service/{name}",
            entrypoint=_read_compose_words(service, "entrypoint"),
            arguments=_read_compose_words(service, "command"),
            service=Service(
                name=f'service "{name}"',
                replicas=None if replicas is None else str(replicas),
                stop_timeout_s=timeout_s,
                default_stop_timeout_s=_COMPOSE_STOP_TIMEOUT_S if has_default_timeout else None,
                health_checks=()
                if not check or check.get("disable")
                else (_join_words(check.get("test", "")),),
                variables=_read_environment(service),
                other_keys=(
                    *(str(key) for key in service if key not in read),
                    *(f"deploy.{key}" for key in deploy if key != "replicas"),
                ),
            ),
        )


def _resolve_extends(path: Path, service: Any, load: _Loader) -> dict[str, Any]:
    """Return a service with the keys that it inherits. It keeps `extends` if its base cannot be read."""
    own = dict(service.items())
    if extends := own.pop("extends", None):
        with suppress(*_MALFORMED):
            source = _mapping(extends) or {"service": extends}
            file = Path(os.path.normpath(path.parent / source.get("file", path.name)))
            base = _resolve_extends(file, load(file)[0]["services"][source["service"]], load)
            return {
                **base,
                **own,
                "deploy": {**_mapping(base.get("deploy")), **_mapping(own.get("deploy"))},
                "environment": _read_environment(base) | _read_environment(own),
            }
    return dict(service.items())


def _read_environment(service: Mapping[str, Any]) -> dict[str, str]:
    variables = service.get("environment")
    if isinstance(variables, list):
        return dict(str(item).partition("=")[::2] for item in variables)
    return {str(key): str(value or "") for key, value in _mapping(variables).items()}


def _read_pods(path: Path, document: Any) -> Iterator[_Definition]:
    workload: Any = document.get("spec") or {}
    template = workload.get("template") or {}
    pod = template.get("spec") or {}
    if document["kind"] == "Pod" or "containers" in workload:
        pod = workload
    if not pod and "replicas" not in workload:
        return
    name = _mapping(document.get("metadata")).get("name", path)
    timeout_s = parse_timeout_s(pod.get(_POD_TIMEOUT))
    read_pod_keys = ["containers"]
    if timeout_s is not None:
        read_pod_keys.append(_POD_TIMEOUT)
    read_container_keys = ("command", "args", *_PROBES, "name", "env")
    containers: list[Any] = pod.get("containers") or [{}]
    for container in containers:
        probes = [_mapping(container[key]) for key in _PROBES if key in container]
        other_keys = [str(key) for key in container if key not in read_container_keys]
        other_keys += [str(key) for key in pod if key not in read_pod_keys]
        yield _Definition(
            path=path,
            line=(container or workload).lc.line + 1,
            owner=f"workload/{name}",
            container=container.get("name"),
            entrypoint=_read_words(container, "command"),
            arguments=_read_words(container, "args"),
            service=Service(
                name=f'container "{container.get("name")}"' if container else f'workload "{name}"',
                replicas=str(workload["replicas"]) if "replicas" in workload else None,
                stop_timeout_s=timeout_s,
                default_stop_timeout_s=None if _POD_TIMEOUT in pod else _KUBERNETES_STOP_TIMEOUT_S,
                health_checks=tuple(
                    _join_words(probe.get("exec", {}).get("command", "")) for probe in probes
                ),
                variables={item["name"]: str(item.get("value", "")) for item in container.get("env") or ()},
                other_keys=tuple(other_keys),
            ),
        )


def _read_kustomization(path: Path, document: Any, load: _Loader) -> Iterator[_Definition]:
    for entry in document.get("replicas") or ():
        service = _read_json_patch([{"path": "/spec/replicas", "value": entry["count"]}])
        yield _Definition(
            path=path, line=entry.lc.line + 1, owner=f"workload/{entry['name']}", service=service
        )
    for entry in filter(
        _mapping, [*(document.get("patches") or ()), *(document.get("patchesJson6902") or ())]
    ):
        target, line = _mapping(entry.get("target")), entry.lc.line + 1
        if not re.search("Deployment|Set|Pod$|Rollout", target.get("kind", "Pod")):
            continue
        if not target and "path" in entry:
            continue  # The file names its workload, and is read like any other manifest.
        owner = f"workload/(?:{target.get('name', '.*')})"
        patches = (
            load(path.parent / entry["path"]) if "path" in entry else YAML().load_all(str(entry["patch"]))
        )
        for patch in patches:
            if isinstance(patch, list):
                yield _Definition(path=path, line=line, owner=owner, service=_read_json_patch(patch))
            elif patch:
                for found in _read_pods(path, patch):
                    yield msgspec.structs.replace(found, line=line, owner=owner if target else found.owner)


def _read_json_patch(operations: Iterable[Any]) -> Service:
    values = {str(operation["path"]): operation.get("value") for operation in operations}
    timeout = values.pop(f"/spec/template/spec/{_POD_TIMEOUT}", None)
    replicas = values.pop("/spec/replicas", None)
    return Service(
        name="the patch",
        replicas=None if replicas is None else str(replicas),
        stop_timeout_s=parse_timeout_s(timeout),
        default_stop_timeout_s=_KUBERNETES_STOP_TIMEOUT_S if timeout is None else None,
        other_keys=tuple(values),
    )


def read_dockerfile_commands(lines: Iterable[tuple[int, str]]) -> list[ServiceCommand]:
    """Return the command of each stage of a Dockerfile that has its own ENTRYPOINT or CMD."""
    stages: dict[str, list[tuple[int, str, str]]] = {}
    current: list[tuple[int, str, str]] = []
    for number, line in lines:
        instruction, _, value = " ".join(line.split()).partition(" ")
        names = [word for word in value.lower().split() if not word.startswith("--")]
        if instruction.upper() == "FROM" and names:
            current = list(stages.get(names[0], ()))
            stage_name = names[-1] if len(names) > 1 else str(number)
            stages[stage_name] = current
        current.append((number, instruction.upper(), value))
    commands = {}
    for stage in stages.values() or [current]:
        numbers = [number for number, instruction, _ in stage if instruction in ("ENTRYPOINT", "CMD")]
        if numbers:
            command, service = _read_stage(stage)
            commands[numbers[-1]] = (numbers[-1], command, service)
    return list(commands.values())


def _read_stage(stage: Iterable[tuple[int, str, str]]) -> tuple[str, Service]:
    """Return the command and the settings of one stage of a Dockerfile."""
    last: dict[str, str] = {}
    variables: dict[str, str] = {}
    for _number, instruction, value in stage:
        last[instruction] = value
        if instruction == "ENV":
            name, _, rest = value.partition(" ")
            if "=" in name:
                variables |= parse_assignments(value)
            else:
                variables[name] = rest
    check = last.get("HEALTHCHECK", "NONE")
    service = Service(
        name="the image",
        health_checks=() if check.upper() == "NONE" else (check,),
        variables=variables,
        other_keys=tuple(key for key in ("USER", "STOPSIGNAL") if key in last),
    )
    # An ENTRYPOINT in the shell form ignores CMD.
    is_shell_form = "ENTRYPOINT" in last and not last["ENTRYPOINT"].startswith("[")
    used = ("ENTRYPOINT",) if is_shell_form else ("ENTRYPOINT", "CMD")
    command = " ".join(_read_exec_form(last[key]) for key in used if key in last)
    return command, service


def _read_exec_form(value: str) -> str:
    try:
        return _join_words(json.loads(value))
    except ValueError:
        return value


def _mapping(value: Any) -> Any:
    """Return a YAML mapping, or an empty one for any other value, such as Compose's `!reset null`."""
    return value if isinstance(value, dict) else {}


def _read_words(settings: Mapping[str, object], key: str) -> str | None:
    return None if settings.get(key) is None else _join_words(settings[key])


def _read_compose_words(service: Mapping[str, object], key: str) -> str | None:
    words = _read_words(service, key)
    # `$$` leaves a variable to the container's shell.
    return None if words is None else words.replace("$$", "$")


def _join_words(words: object) -> str:
    return shlex.join(map(str, words)) if isinstance(words, list) else str(words).replace("\\\n", "").strip()
