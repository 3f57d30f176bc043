"""Fixes for mistakes in a plan: misplaced keys, Celery option names, unquoted task names and pasted typography."""

import unicodedata
from collections.abc import Collection, Iterator
from difflib import get_close_matches
from functools import cache

from celeriac.plan.kinds import FieldType, table_fields_by_name
from celeriac.plan.locations import CELERIAC_TABLE_KEYS
from celeriac.plan.model import Plan
from celeriac.plan.report import PlanPath, closest_match, truncate_text
from celeriac.system.patterns import LazyPattern

#: The plan's equivalent of each Celery option, by the table in which people try to use it.
_EQUIVALENTS: dict[str, dict[str, str]] = {
    "celeriac": {
        "broker_url": 'broker = "redis://localhost"',
        "result_backend": 'results = "redis://localhost"',
        "backend": 'results = "redis://localhost"',
        "include": 'imports = ["shop.tasks"]',
        "main": 'name = "shop"',
    },
    "pools": {
        "workers": "replicas = 2",
        "timeout": 'time_limit = "30s"',
        "soft_timeout": 'soft_time_limit = "30s"',
        "stop_timeout": 'grace = "60s"',
        "pool": 'executor = "threads"',
        "worker_pool": 'executor = "threads"',
        "processes": "concurrency = 4",
        "threads": "concurrency = 4",
        "prefetch_multiplier": "prefetch = 4",
        "worker_prefetch_multiplier": "prefetch = 4",
        "without_gossip": "gossip = false",
        "without_mingle": "mingle = false",
    },
    "tasks": {
        "timeout": 'time_limit = "30s"',
        "soft_timeout": 'soft_time_limit = "30s"',
        "attempts": "retry = { limit = 3 }",
        "max_attempts": "retry = { limit = 3 }",
        "max_retries": "retry = { limit = 3 }",
        "retries": "retry = { limit = 3 }",
        "retry_kwargs": "retry = { limit = 3 }",
        "autoretry_for": 'retry = { on = ["ConnectionError"] }',
        "default_retry_delay": 'retry = { backoff = "3m", cap = "3m", jitter = false }',
        "retry_backoff": 'retry = { backoff = "1s" }',
        "retry_backoff_max": 'retry = { cap = "10m" }',
        "retry_jitter": "retry = { jitter = true }",
        "rate_limit": 'rate = "100/m"',
        "ignore_result": "results = { ignore = true }",
        "result_expires": 'results = { expires = "1d" }',
    },
    "tasks.retry": {
        **dict.fromkeys(("attempts", "max_attempts", "retries", "max"), "limit = 3"),
        "delay": 'backoff = "1s"',
        "max_retries": "limit = 3",
        "autoretry_for": 'on = ["ConnectionError"]',
        "retry_backoff_max": 'cap = "10m"',
        "backoff_max": 'cap = "10m"',
    },
    "schedules": {
        "schedule": 'cron = "0 9 * * *"',
        "crontab": 'cron = "0 9 * * *"',
        "interval": 'every = "5m"',
        "run_every": 'every = "5m"',
    },
}
#: Task options that have no plan key, but a Celery setting with the prefix "task_".
_TASK_SETTINGS = ("acks_late", "reject_on_worker_lost", "serializer", "track_started")
_SETTING_TABLES = {
    "beat_schedule": "[schedules.NAME]",
    "task_queues": "[queues.NAME]",
    "task_routes": '[tasks."GLOB"]',
    "task_annotations": '[tasks."GLOB"]',
    "workers": "[pools.NAME]",
}
_CELERY_SETTING = LazyPattern(
    r"(task|worker|broker|result|beat|redis)_\w+|timezone|enable_utc|accept_content"
)
#: The similarity at which a name counts as a misspelling, even if another table has such a key.
_TYPO_SIMILARITY = 0.8
_MAX_TABLES_SHOWN = 4
_CURLY_QUOTES = "\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb"
#: An unclosed string is matched too, as group 1. Otherwise every quote in it would start another search.
_STRING_OR_COMMENT = LazyPattern(r""""(?>(?:[^"\\]|\\.)*)"|'[^']*+'|#.*|(["'].*)""")


def suggest_fix_for_unknown_top_level_key(key: str, known: Collection[str]) -> str | None:
    """Return the fix for an unknown key in `[celeriac]` or outside any table, or None if there is no specific one."""
    name = key.lower().removeprefix("celery_")
    if name in _EQUIVALENTS["celeriac"]:
        return f"use the plan's equivalent in [celeriac], for example {_EQUIVALENTS['celeriac'][name]}"
    if name in _SETTING_TABLES:
        return f"use {_SETTING_TABLES[name]} tables instead"
    closest = closest_match(name, known)
    is_typo = closest is not None and abs(len(closest) - len(name)) <= 1
    if _CELERY_SETTING.fullmatch(name) and not is_typo:
        return f"if it is a Celery setting, set {truncate_text(name)} in the [celery] table"
    return _suggest_place(name, known)


def suggest_fix_for_unknown_table_key(path: PlanPath, value: object, known: Collection[str]) -> str | None:
    """Return the fix for an unknown key in any other table, or None if there is no specific one."""
    key = str(path[-1])
    if key in ("port", "bind", "listen") and "address" in known:
        return 'write address = "HOST:PORT"'
    return (
        _suggest_for_entry(path, value, known)
        or _suggest_place(key, known, section=str(path[0]))
        or suggest_fix_for_unknown_top_level_key(key, known)
    )


def _suggest_place(key: str, known: Collection[str], section: str = "") -> str | None:
    """Return the key of this table that was meant, or else the other tables that have it, those of `section` first."""
    name = truncate_text(key).lower().replace("-", "_")
    if meant := get_close_matches(name, known, n=1, cutoff=_TYPO_SIMILARITY):
        return f'write "{meant[0]}"'
    tables_by_key = _tables_by_key()
    if name not in tables_by_key and closest_match(name, known):
        return None
    meant = get_close_matches(name, tables_by_key, n=1, cutoff=_TYPO_SIMILARITY)
    if not meant:
        return None
    tables = sorted(
        tables_by_key[meant[0]], key=lambda table: (not table.startswith(section), table.count("."))
    )
    places = " or ".join(f"[{table}]" for table in tables[:_MAX_TABLES_SHOWN])
    if meant[0] == key:
        return f"move it into {places}"
    return f'write "{meant[0]}" in {places}'


@cache
def _tables_by_key() -> dict[str, list[str]]:
    found = {key: ["celeriac"] for key in CELERIAC_TABLE_KEYS}
    for section, field in table_fields_by_name(Plan).items():
        for key, table in _iter_keys(field.kind, section):
            found.setdefault(key, []).append(table)
    return found


def _iter_keys(kind: FieldType, table: str) -> Iterator[tuple[str, str]]:
    if kind.base == "map" and kind.item is not None:
        yield from _iter_keys(kind.item, f"{table}.NAME")
    elif kind.struct is not None:
        for key, field in table_fields_by_name(kind.struct).items():
            yield key, table
            yield from _iter_keys(field.kind, f"{table}.{key}")


def _suggest_for_entry(path: PlanPath, value: object, known: Collection[str]) -> str | None:
    """Return the fix for a mistake that is typical of a pool, a task or a schedule."""
    if len(path) < 3:
        return None
    section, entry, *nested, key = map(str, path)
    table = ".".join([section, *nested])
    if example := _EQUIVALENTS.get(table, {}).get(key.lower().replace("-", "_")):
        return f"use the plan's equivalent, for example {example}"
    if table != "tasks":
        return None
    if key in _TASK_SETTINGS:
        return f"pass it to the task's decorator, or set task_{key} for all tasks in the [celery] table"
    # TOML reads [tasks.shop.add] as the table "add" inside the entry "shop".
    parts = [entry, key]
    while isinstance(value, dict) and not value.keys() <= set(known):
        name, value = next(iter(value.items()))
        parts.append(name)
    if not isinstance(value, dict):
        return None
    fix = f'put a task name that contains dots in quotes: [tasks."{truncate_text(".".join(parts))}"]'
    closest = closest_match(key, known)
    return f'write "{closest}", or {fix}' if closest else fix


def find_curly_quote_or_invisible_character(line: str) -> tuple[str, str] | None:
    """Find a character from a word processor or web page that makes a line invalid TOML.

    Returns:
        A description of the character and the fix, or None. Complete strings and comments are not searched.
    """
    for character in _STRING_OR_COMMENT.sub(r"\1", line):
        code_point = f"U+{ord(character):04X}"
        if character in _CURLY_QUOTES:
            return f"a curly quote ({code_point})", 'replace the curly quotes with straight ones (")'
        category = unicodedata.category(character)
        if character != " " and category in ("Zs", "Cf"):
            fix = "replace it with an ordinary space" if category == "Zs" else "delete it, or retype the line"
            return f"an invisible {unicodedata.name(character).lower()} ({code_point})", fix
    return None
