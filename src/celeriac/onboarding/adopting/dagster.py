"""Translation of `dagster-celery worker start` into the `celery worker` command that it runs."""

import re
from collections.abc import Sequence

PROGRAM = re.compile(r"(?:\w+=)?[@+-]?(?:\S*[/}])?dagster-celery")
#: The option whose settings the launcher writes to `CONFIG_MODULE`, which Dagster's app imports if it exists.
CONFIG_OPTION = "--config-yaml"
CONFIG_MODULE = "dagster_celery_config"
#: The packages of Dagster's apps. Its senders create apps of their own, to which no plan can be applied.
APP_PACKAGE_PREFIX = "dagster_celery"

_CELERY_OPTIONS = {
    **dict.fromkeys(("-A", "--app"), "--app"),
    **dict.fromkeys(("-n", "--name"), "--hostname"),
    **dict.fromkeys(("-q", "--queue"), "--queues"),
    **dict.fromkeys(("-l", "--loglevel"), "--loglevel"),
    **dict.fromkeys(("-i", "--includes"), "--include"),
    **dict.fromkeys(("-y", CONFIG_OPTION), CONFIG_OPTION),
}


def translate_to_celery(words: Sequence[str]) -> list[str]:
    """Return the arguments of `celery` for those of `dagster-celery`, or [] if they start no worker."""
    if list(words[:2]) != ["worker", "start"]:
        return []
    translated = ["worker", "--prefetch-multiplier=1"]
    includes: list[str] = []
    following = iter(words[2:])
    for word in following:
        flag, equals, value = word.partition("=")
        if word == "--":
            translated += following
        elif flag not in _CELERY_OPTIONS:
            translated.append("--detach" if word in ("-d", "--background") else word)
        else:
            option, value = _CELERY_OPTIONS[flag], value if equals else next(following, "")
            if option == "--include":
                includes.append(value)
            else:
                # Each queue becomes a separate option, of which Celery uses the last.
                translated.append(f"{option}={value}{'@%h' if option == '--hostname' else ''}")
    return [*translated, *([f"--include={','.join(includes)}"] if includes else [])]
