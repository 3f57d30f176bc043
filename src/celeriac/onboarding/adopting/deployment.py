"""Comparison of a project's worker commands and supervisor files with the plan that replaces them."""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from celeriac.errors import redacted
from celeriac.onboarding.adopting import dagster
from celeriac.onboarding.adopting.advice import Advice, make_advice
from celeriac.onboarding.adopting.comparison import ConfigDifference
from celeriac.onboarding.adopting.discovery import CeleryCommandLine, NodeReference, expand_variables
from celeriac.onboarding.adopting.services import Service
from celeriac.onboarding.adopting.snapshot import AppSnapshot
from celeriac.onboarding.adopting.writing import PoolDraft, format_option, options_without_plan_equivalent
from celeriac.system.private_files import STATE_FOLDER

#: The options of `celery` that override a URL, each with the setting and the variable that do the same.
URL_OPTIONS = {
    "--broker": ("broker_url", "CELERY_BROKER_URL"),
    "--result-backend": ("result_backend", "CELERY_RESULT_BACKEND"),
}
#: The options of `celery` that change the app's settings, each with the variable that does the same.
_CONFIG_OPTIONS = {"--config": "CELERY_CONFIG_MODULE", "--loader": "CELERY_LOADER"}
#: The keys of systemd and Compose that can make a project's directory read-only.
_READ_ONLY_KEYS = {
    "BindReadOnlyPaths", "DynamicUser", "ProtectHome", "ProtectSystem", "ReadOnlyDirectories", "ReadOnlyPaths",
    "read_only",
}  # fmt: skip
_KEEP_YOUR_COMMAND = "or keep `celery worker` (docs/adopt.md, step 2)"


def find_deployment_differences(
    snapshot: AppSnapshot,
    lines: Sequence[CeleryCommandLine],
    pools: Sequence[PoolDraft],
    references: Sequence[NodeReference],
    root: Path,
) -> list[ConfigDifference]:
    """Return what stops working, or works on other data, when the plan's processes replace the commands."""
    nodes = ", ".join(pool.node for pool in pools if pool.values.get("replicas") != "0")
    found = [
        ConfigDifference(
            what=f"the node name that {reference.at} queries",
            before=reference.node,
            after=nodes,
            fix=f"check health with `celeriac probe`, and use the new name elsewhere, {_KEEP_YOUR_COMMAND}",
        )
        for reference in references
        if reference.node.partition("@")[0] not in {pool.node.partition("@")[0] for pool in pools}
    ]
    if snapshot.settings["worker_direct"]:
        names = dict.fromkeys(line.options.get("hostname", "celery@%h") for line in lines if line.is_worker)
        found.append(
            ConfigDifference(
                what="the node names after which worker_direct names its queues",
                before=", ".join(names) or "celery@%h",
                after=nodes,
                fix=f"let the old direct queues empty and send to the new names, {_KEEP_YOUR_COMMAND}",
            )
        )
    for line in lines:
        found += _global_option_differences(snapshot, line, root)
    return found


def _global_option_differences(
    snapshot: AppSnapshot, line: CeleryCommandLine, root: Path
) -> Iterator[ConfigDifference]:
    used = {"--broker": snapshot.broker, "--result-backend": snapshot.results}
    used |= {flag: os.environ.get(variable, "") for flag, variable in _CONFIG_OPTIONS.items()}
    for flag, value in line.global_options.items():
        if flag in used and expand_variables(value, os.environ) != used[flag]:
            variable = _CONFIG_OPTIONS.get(flag) or URL_OPTIONS[flag][1]
            yield ConfigDifference(
                what=f"{flag} of the command at {line.at}",
                before=redacted(value),
                after=redacted(used[flag]) or None,
                fix=f"set {variable} to that value for every process and command, and adopt again",
            )
    config = line.global_options.get(dagster.CONFIG_OPTION)
    if config is not None and not (root / f"{dagster.CONFIG_MODULE}.py").is_file():
        yield ConfigDifference(
            what=f"{dagster.CONFIG_OPTION} of the command at {line.at}",
            before=config,
            after=None,
            fix=f"write its broker_url, result_backend and config_source as settings in {dagster.CONFIG_MODULE}.py, "
            "and adopt again",
        )


def list_omissions(
    snapshot: AppSnapshot,
    lines: Sequence[CeleryCommandLine],
    pools: Sequence[PoolDraft],
    *,
    other_apps: Sequence[CeleryCommandLine],
    carried: Mapping[str, str],
) -> list[Advice]:
    """Return everything that was read in the project's files and is not in the plan.

    Args:
        snapshot: The app without the plan.
        lines: The app's commands.
        pools: The plan's pools.
        other_apps: The commands of other apps.
        carried: The environment variables whose values the plan has.
    """
    found = [
        omission
        for command in lines
        for line in (command, *command.copies)
        for omission in (
            *_omitted_options(snapshot, line, pools, has_copy=line is not command),
            *_omitted_service_settings(line.service, line.at, command.replicas, carried),
        )
    ]
    for pool in pools:
        files = [at.rpartition(":")[0] for at in pool.sources]
        found += [
            _omission(
                f'a second command for pool "{pool.name}"',
                at,
                "if both commands run, raise the pool's replicas",
            )
            for number, at in enumerate(pool.sources)
            if files[number] in files[:number]
        ]
    found += [
        _omission(f"the {line.kind} of another app, {line.app}", line.at, "keep it, or adopt that app too")
        for line in other_apps
    ]
    if not any(line.is_worker for line in lines):
        found.append(
            _omission(
                "the queues and options of your workers, because no worker command was found",
                "[pools.default]",
                "replace that pool with one for each of your worker commands",
            )
        )
    return list(dict.fromkeys(found))


def list_second_apps(snapshot: AppSnapshot) -> list[Advice]:
    """Return an omission for each other app that owns tasks, and would send them without the plan."""
    return [
        make_advice(
            "ADOPT-161",
            f"the second Celery app {path} sends its tasks with its own settings, and without the plan.",
            at=construction.file if construction else path,
            fix="add the line for it that is printed below, or define its tasks on the workers' app"
            if construction
            else "call celeriac.adopt() on it after it is configured, or define its tasks on the workers' app",
        )
        for path, construction in snapshot.second_apps.items()
    ]


def list_read_only_folder(root: Path, lines: Sequence[CeleryCommandLine]) -> list[Advice]:
    """Return an omission for each reason why the project's processes may be unable to write beside the plan."""
    reasons = {
        line.at: f"{line.service.name} sets {', '.join(sorted(keys))}, so the project may be read-only"
        for command in lines
        for line in (command, *command.copies)
        if (keys := _READ_ONLY_KEYS.intersection(line.service.other_keys))
    }
    if not (os.access(root, os.W_OK) or os.access(root / STATE_FOLDER, os.W_OK)):
        reasons[str(root)] = "the project is read-only"
    return [
        make_advice(
            "ADOPT-162",
            f"{reason}. `celeriac up` and the recorder must write in .celeriac/, beside the plan.",
            at=at,
            fix="create that directory, and list it in the unit's ReadWritePaths= or mount a volume on it; "
            "or make it a symbolic link to a writable directory",
        )
        for at, reason in reasons.items()
    ]


def list_unset_variables(plan_text: str) -> list[Advice]:
    """Return an omission for each URL that was replaced by a variable because of its password."""
    return [
        _omission(f"the {setting}, because it has a password", "[celeriac]", f"set {variable} to it")
        for setting, variable in URL_OPTIONS.values()
        if f"${{{variable}}}" in plan_text and not os.environ.get(variable)
    ]


def _omission(what: str, at: str, fix: str) -> Advice:
    return make_advice("ADOPT-144", f"not carried over: {redacted(what)}.", at=at, fix=fix)


def _omitted_options(
    snapshot: AppSnapshot, line: CeleryCommandLine, pools: Sequence[PoolDraft], *, has_copy: bool
) -> Iterator[Advice]:
    if line.wrapper and not (line.launcher or line.is_watched):
        yield _omission(f"the wrapper `{line.wrapper}`", line.at, "put it before `celeriac up`")
    if has_copy:
        return
    options = {
        **{flag: value for flag, value in line.global_options.items() if flag not in URL_OPTIONS},
        **options_without_plan_equivalent(line, snapshot),
    }
    if options:
        yield _omission(
            ", ".join(format_option(name, value) for name, value in options.items()),
            line.at,
            "set the ones that you need in the plan; docs/reference/plan.md lists its keys",
        )
    if line.is_worker and (name := line.options.get("hostname")):
        node = next(pool.node for pool in pools if line.at in pool.sources and name in pool.former_nodes)
        yield _omission(
            f"the node name {name}, which becomes {node}",
            line.at,
            f"update whatever uses the name, {_KEEP_YOUR_COMMAND}",
        )


def _omitted_service_settings(
    service: Service, at: str, replicas: str | None, carried: Mapping[str, str]
) -> Iterator[Advice]:
    if names := [name for name, value in service.variables.items() if carried.get(name) != value]:
        yield _omission(
            f"the environment variables {', '.join(names)}",
            at,
            "set them for every `celeriac` command, including adopt if the app reads them",
        )
    if service.health_checks:
        yield _omission(f"the health check of {service.name}", at, "run `celeriac probe` in its place")
    keys = list(service.other_keys)
    if service.replicas is not None and not re.fullmatch(r"[0-9]+|\$\{\w+:-[0-9]+\}", service.replicas):
        keys.append(f"{service.replicas} replicas")
    elif service.replicas not in (None, replicas or "1"):
        yield _omission(
            f"{service.replicas} replicas of {service.name}",
            at,
            "if you deploy with this file, set replicas in the plan",
        )
    if keys:
        yield _omission(
            f"{', '.join(keys)} of {service.name}",
            at,
            "keep them in the service that runs `celeriac up` or `celeriac worker`",
        )
    for override_at, override in service.overrides.items():
        yield from _omitted_service_settings(override, override_at, replicas, carried)
