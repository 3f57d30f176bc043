"""A pytest plugin that runs the tests of each mutant in a fork, so that they are imported and collected once."""

import importlib.util
import json
import multiprocessing
import os
import random
import tempfile
import time
from argparse import Namespace
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from itertools import zip_longest
from multiprocessing.connection import Connection
from pathlib import Path

import psutil
import pytest
from _pytest.runner import runtestprotocol

from mutation.mutants import Mutant, find_functions, find_mutants, replace_code
from mutation.recording import load_records, source_files


class Verdict(StrEnum):
    KILLED = "killed"
    SURVIVED = "survived"
    CAPPED = "capped"


@dataclass(frozen=True)
class Run:
    """How many tests passed in a row, and the test that then failed or was still running."""

    passed: int
    failed: pytest.Item | None = None
    unfinished: pytest.Item | None = None


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--mutation", type=json.loads, help="the options of `python -m mutation`, as JSON")


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool:
    if session.testsfailed:
        raise session.Interrupted("some tests could not be collected")
    options = Namespace(**session.config.getoption("--mutation"))
    write = partial(print, flush=True)
    runner = Runner(session.items, options.cap)
    mutants = [mutant for path in source_files() for mutant in find_mutants(path)]
    reached = [mutant for mutant in mutants if runner.is_reached(mutant)]
    write(f"The tests reach {len(reached)} of {len(mutants)} mutants. The others are not sampled.")
    verdicts: Counter[Verdict] = Counter()
    for mutant in choose(reached, options):
        verdict, reason = runner.judge(mutant)
        verdicts[verdict] += 1
        write(f"{verdict:8} {mutant}: {reason}")
        if verdict is not Verdict.KILLED:
            write(" " * 9 + mutant.path.read_text().splitlines()[mutant.line - 1].strip())
    pytest.exit(", ".join(f"{verdicts[verdict]} {verdict}" for verdict in Verdict), returncode=0)


def choose(mutants: list[Mutant], options: Namespace) -> list[Mutant]:
    if not options.at:
        return random.Random(options.seed).sample(mutants, min(options.mutants, len(mutants)))
    by_place = defaultdict(list)
    for mutant in mutants:
        by_place[f"{mutant.path}:{mutant.line}"].append(mutant)
    for place in options.at:
        if place not in by_place:
            raise pytest.UsageError(f"--at {place}: the tests reach no mutant on this line")
    return [mutant for place in options.at for mutant in by_place[place]]


class Runner:
    """Runs tests with and without a mutant."""

    def __init__(self, items: list[pytest.Item], cap_s: float) -> None:
        self._cap_s = cap_s
        self._records = load_records()
        self._tests_by_line: dict[tuple[Path, int], list[pytest.Item]] = defaultdict(list)
        for item in items:
            record = self._records[item.nodeid]
            if not record.has_passed:
                continue
            for name, lines in record.lines.items():
                path = Path(name)
                for line in lines:
                    self._tests_by_line[path, line].append(item)
        for path in source_files():
            import_file(path)
        self._functions = find_functions()

    def is_reached(self, mutant: Mutant) -> bool:
        return any((mutant.path, line) in self._tests_by_line for line in mutant.lines)

    def judge(self, mutant: Mutant) -> tuple[Verdict, str]:
        """Run the tests that reach a mutant until one fails because of it. Return the verdict and its reason."""
        tests = self._find_tests(mutant)
        total = len(tests)
        deadline = time.monotonic() + self._cap_s
        remark = ""
        while tests:
            run = self._run(tests, mutant, deadline)
            tests = tests[run.passed :]
            if run.unfinished:
                return Verdict.CAPPED, f"test {total - len(tests) + 1} of {total}, {run.unfinished.nodeid}"
            if run.failed:
                if self._is_cause(mutant, run):
                    return Verdict.KILLED, run.failed.nodeid
                remark += f", ignoring an unrelated failure of {run.failed.nodeid}"
                tests = tests[1:]
        return Verdict.SURVIVED, f"{total} tests{remark}"

    def _find_tests(self, mutant: Mutant) -> list[pytest.Item]:
        """Return the tests that reach a mutant, quickest first, but each function once before any is repeated."""
        tests = {test for line in mutant.lines for test in self._tests_by_line.get((mutant.path, line), ())}
        variants = defaultdict(list)
        for test in sorted(tests, key=lambda test: self._records[test.nodeid].duration_s):
            variants[test.nodeid.partition("[")[0]].append(test)
        return [test for turn in zip_longest(*variants.values()) for test in turn if test is not None]

    def _is_cause(self, mutant: Mutant, run: Run) -> bool:
        """Return whether the failed test, on its own, fails with the mutant and passes without it."""
        assert run.failed is not None
        if run.passed and self._run([run.failed], mutant, time.monotonic() + self._cap_s).passed:
            return False
        return self._run([run.failed], None, time.monotonic() + self._cap_s).passed == 1

    def _run(self, tests: list[pytest.Item], mutant: Mutant | None, deadline: float) -> Run:
        context = multiprocessing.get_context("fork")
        receiving, sending = context.Pipe(duplex=False)
        with (
            receiving,
            written_to_file(mutant),
            tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        ):
            child = context.Process(target=self._run_in_fork, args=(tests, mutant, folder, sending))
            child.start()
            sending.close()
            try:
                return receive_outcomes(tests, receiving, deadline)
            finally:
                kill_with_descendants(psutil.Process(child.pid))
                child.join()

    def _run_in_fork(
        self, tests: list[pytest.Item], mutant: Mutant | None, folder: str, sending: Connection
    ) -> None:
        # This process will be killed, so it cannot remove its own temporary files.
        os.environ["TMPDIR"] = tempfile.tempdir = folder
        Path(folder).chmod(0o711)  # PostgreSQL runs as another user.
        if mutant is not None:
            replace_code(self._functions, mutant.path, mutant.path.read_text())
        # The parent of the last test stands in for a next one, which keeps the session's servers running.
        for test, following in zip(tests, [*tests[1:], tests[-1].parent], strict=True):
            reports = runtestprotocol(test, log=False, nextitem=following)
            has_failed = any(report.failed for report in reports)
            sending.send(has_failed)
            if has_failed:
                break
        # The servers can only be found while they are descendants of this process.
        time.sleep(self._cap_s)


def import_file(path: Path) -> None:
    name = ".".join(path.relative_to("src").with_suffix("").parts).removesuffix(".__init__")
    module = importlib.import_module(name)
    if module.__file__ != str(path.resolve()):
        raise pytest.UsageError(f"{name} was imported from {module.__file__}, so its mutants would not run")


def receive_outcomes(tests: list[pytest.Item], receiving: Connection, deadline: float) -> Run:
    for passed, test in enumerate(tests):
        if not receiving.poll(max(deadline - time.monotonic(), 0)):
            return Run(passed, unfinished=test)
        try:
            has_failed = receiving.recv()
        except EOFError:
            has_failed = True
        if has_failed:
            return Run(passed, failed=test)
    return Run(len(tests))


@contextmanager
def written_to_file(mutant: Mutant | None) -> Iterator[None]:
    """Put a mutant into its file, where the processes that a test starts also find it."""
    if mutant is None:
        yield
        return
    original = mutant.path.read_text()
    replace_source(mutant.path, mutant.mutate(original))
    try:
        yield
    finally:
        replace_source(mutant.path, original)


def replace_source(path: Path, source: str) -> None:
    path.write_text(source)
    # Python would not notice a change of equal size within the same second.
    Path(importlib.util.cache_from_source(str(path))).unlink(missing_ok=True)


def kill_with_descendants(process: psutil.Process) -> None:
    for each in [process, *process.children(recursive=True)]:
        with suppress(psutil.NoSuchProcess):
            each.kill()
