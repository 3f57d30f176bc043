"""Decides which tests a run includes, from their markers, directories and variants. CONTRIBUTING.md has the table."""

import math
import os
from collections import Counter, defaultdict
from collections.abc import Iterable
from hashlib import sha256
from itertools import combinations_with_replacement

import pytest

#: The quick tests need nothing but Python. A test asks for a server with one of these fixtures, or with its variant.
SERVER_FIXTURES = {
    "redis_server",
    "redis_cluster",
    "tls_redis",
    "postgres_server",
    "rabbitmq_server",
    "sqs_server",
}
SERVERS = ("redis", "postgres", "rabbitmq", "sqs")
#: Most tests of these packages build a whole system with a history first.
SLOW_PACKAGES = ("tests/unit/console/", "tests/unit/deadletters/", "tests/unit/doctor/")


def add_options(parser: pytest.Parser) -> None:
    parser.addoption(
        "--stage",
        choices=("quick", "long"),
        help="run only this part, unless paths are given",
    )
    parser.addoption(
        "--full", action="store_true", help="also run the tests marked full (or CELERIAC_TEST_FULL=1)"
    )
    parser.addoption(
        "--omitted",
        action="store_true",
        help="run only what CI omits: the rest of the sampled tests, and those marked full in pairs of variants",
    )
    parser.addoption(
        "--variants", type=int, metavar="N", help="with --omitted, run at most N variants of each test"
    )
    parser.addoption("--soak", action="store_true", help="also run the tests marked full or soak")
    parser.addoption(
        "--timing", action="store_true", help="run the tests that have a time budget, and enforce it"
    )


def is_full(config: pytest.Config) -> bool:
    return bool(config.getoption("--full")) or os.environ.get("CELERIAC_TEST_FULL") == "1"


def pytest_configure(config: pytest.Config) -> None:
    limit = config.getoption("--variants")
    if limit is not None and (limit < 1 or not config.getoption("--omitted")):
        raise pytest.UsageError("--variants needs --omitted, and must be at least 1")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    check_full_markers(items)
    in_stage = [item for item in items if is_in_stage(config, item)]
    unsampled = find_unsampled(in_stage)
    if config.getoption("--omitted"):
        selected = {*unsampled, *sample_omitted(in_stage, config.getoption("--variants"))}
    else:
        for item in unsampled:
            item.add_marker(pytest.mark.full, append=False)
        selected = {item for item in in_stage if is_wanted(config, item)}
    config.hook.pytest_deselected(items=[item for item in items if item not in selected])
    items[:] = [item for item in items if item in selected]


def function_of(item: pytest.Item) -> str:
    return item.nodeid.partition("[")[0]


def variant_of(item: pytest.Item) -> str:
    return item.nodeid.partition("[")[2].removesuffix("]")


def runs_on(item: pytest.Item, servers: Iterable[str]) -> bool:
    return any(server in variant_of(item) for server in servers)


def stage_of(item: pytest.Item) -> str:
    """Return "quick" for a test of `make test`, or "long" for one of `make test-integration`."""
    if item.get_closest_marker("slow") or item.nodeid.startswith(SLOW_PACKAGES):
        return "long"
    if SERVER_FIXTURES.intersection(getattr(item, "fixturenames", ())) or runs_on(item, SERVERS):
        return "long"
    if item.nodeid.startswith(("tests/unit/", "tests/released/")):
        return "quick"
    return "long"


def is_in_stage(config: pytest.Config, item: pytest.Item) -> bool:
    if config.args_source is pytest.Config.ArgsSource.ARGS:
        return True
    return config.getoption("--stage") in (None, stage_of(item))


def is_wanted(config: pytest.Config, item: pytest.Item) -> bool:
    if config.getoption("--soak"):
        return True
    if item.get_closest_marker("soak"):
        return False
    if config.getoption("--timing"):
        return "time_budget" in getattr(item, "fixturenames", ())
    return is_full(config) or is_in_ci(item) or is_named(config, item)


def is_named(config: pytest.Config, item: pytest.Item) -> bool:
    """Return whether the command line has a test as FILE::TEST, with or without its variant."""
    names = (item.nodeid.partition("::")[2], function_of(item).partition("::")[2])
    for argument in config.args:
        path, _, name = argument.partition("::")
        if name in names and (config.invocation_params.dir / path).resolve() == item.path.resolve():
            return True
    return False


def is_in_ci(item: pytest.Item) -> bool:
    if item.get_closest_marker("soak"):
        return False
    full = item.get_closest_marker("full")
    if full is None:
        return True
    if "on" in full.kwargs:
        return not runs_on(item, full.kwargs["on"])
    return variant_of(item) in full.kwargs.get("except_for", ())


def find_unsampled(items: list[pytest.Item]) -> list[pytest.Item]:
    """Return the long cases that the marker `sampled` leaves out of CI. Each test keeps at least one."""
    cases_by_function = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sampled") and stage_of(item) == "long" and is_in_ci(item):
            cases_by_function[function_of(item)].append(item)
    unsampled = []
    for cases in cases_by_function.values():
        one_in = cases[0].get_closest_marker("sampled").kwargs["one_in"]
        # Every run has the same sample, and each test another one.
        cases.sort(key=lambda case: sha256(case.nodeid.encode()).digest())
        unsampled += cases[math.ceil(len(cases) / one_in) :]
    return unsampled


def check_full_markers(items: list[pytest.Item]) -> None:
    """Fail for a mistake in the arguments of `full`, which would silently remove a test from CI."""
    collected = {item.nodeid for item in items}
    for item in items:
        full = item.get_closest_marker("full")
        if full is None:
            continue
        has_text = any(isinstance(value, str) for value in full.kwargs.values())
        if full.args or has_text or set(full.kwargs) not in (set(), {"on"}, {"except_for"}):
            raise pytest.UsageError(f"{item.nodeid}: full takes either on=[...] or except_for=[...]")
        if any("[" in argument for argument in item.config.args):
            continue
        for variant in full.kwargs.get("except_for", ()):
            if f"{function_of(item)}[{variant}]" not in collected:
                raise pytest.UsageError(f"{item.nodeid}: except_for names an unknown variant, {variant!r}")


def sample_omitted(items: list[pytest.Item], limit: int | None = None) -> list[pytest.Item]:
    """Return enough of the cases that CI omits for every two parameter values of a test to meet, here or in CI.

    With a `limit` on the cases of each test, some pairs do not meet. The tests then take turns with their values.
    """
    cases_by_function = defaultdict(list)
    for item in items:
        if not item.get_closest_marker("soak"):
            cases_by_function[function_of(item)].append(item)
    sample = []
    uses: Counter[str] = Counter()
    for cases in cases_by_function.values():
        cases.sort(key=lambda case: uses[variant_of(case)])
        omitted = [case for case in cases if not is_in_ci(case)]
        # A value with a hyphen can look like several, all of which CI covers.
        chosen = cover_pairs(cases)[:limit] or omitted[:1]
        uses.update(map(variant_of, chosen))
        sample.extend(chosen)
    return sample


def cover_pairs(cases: list[pytest.Item]) -> list[pytest.Item]:
    """Return the cases that add pairs to those of CI. Of two that add equally many, the earlier is preferred."""
    pairs = {case: pairs_of(case) for case in cases}
    missing = set().union(*pairs.values())
    for case in filter(is_in_ci, cases):
        missing -= pairs[case]
    chosen = []
    while missing:
        best = max(cases, key=lambda case: len(pairs[case] & missing))
        chosen.append(best)
        missing -= pairs[best]
    return chosen


def pairs_of(item: pytest.Item) -> set[tuple]:
    """Return the pairs of a case's parameter values. A value also pairs with itself, in case it is the only one."""
    values = enumerate(variant_of(item).split("-"))
    return set(combinations_with_replacement(values, 2))
