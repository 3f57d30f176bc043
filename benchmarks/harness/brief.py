"""Compares the CPU time of brief processes, which take turns so that the machine's drift affects them alike."""

import argparse
import os
import resource
import statistics
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.processes import ROOT

SOURCE = ROOT / "src"
ROUNDS = 21


class Program(NamedTuple):
    """The arguments of this interpreter, and the directory from which it imports Celeriac."""

    name: str
    arguments: tuple[str, ...]
    source: Path = SOURCE


def run_program(program: Program, directory: Path) -> str:
    """Run a program and return its output. Its bytecode is kept in `directory`, because its source may be read-only."""
    environ = {
        **os.environ,
        "PYTHONPATH": str(program.source.resolve()),
        "PYTHONPYCACHEPREFIX": str(directory / "bytecode"),
        "PYTHONDONTWRITEBYTECODE": "",
    }
    return subprocess.check_output(
        [sys.executable, *program.arguments], cwd=directory, env=environ, text=True
    )


def process_cpu_ms(program: Program, directory: Path) -> float:
    """Run a program, and return the CPU time of its whole process."""
    before_ms = _children_cpu_ms()
    run_program(program, directory)
    return _children_cpu_ms() - before_ms


def _children_cpu_ms() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (usage.ru_utime + usage.ru_stime) * 1000


def compare_programs(
    programs: Sequence[Program],
    directory: Path,
    rounds: int,
    measure_ms: Callable[[Program, Path], float] = process_cpu_ms,
) -> list[str]:
    """Return a line for each program, with its median time and the median and quartiles of its ratio to the first."""
    for program in programs:
        run_program(program, directory)  # This compiles the bytecode.
    times: dict[Program, list[float]] = {program: [] for program in programs}
    for number in range(rounds):
        for program in reversed(programs) if number % 2 else programs:
            times[program].append(measure_ms(program, directory))
    return [_describe(program, own, times[programs[0]]) for program, own in times.items()]


def _describe(program: Program, times_ms: Sequence[float], baseline_ms: Sequence[float]) -> str:
    ratios = [own / baseline for own, baseline in zip(times_ms, baseline_ms, strict=True)]
    low, median, high = statistics.quantiles(ratios, method="inclusive")
    return f"{program.name}: {statistics.median(times_ms):.0f} ms, {median:.2f}x ({low:.2f} to {high:.2f})"


def parse_arguments(parser: argparse.ArgumentParser) -> argparse.Namespace:
    """Add `others`, the `src` directories of other releases, and `--rounds` to a parser, and parse the command line."""
    parser.add_argument("others", type=Path, nargs="*")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    arguments = parser.parse_args()
    if arguments.rounds < 2:
        parser.error("--rounds must be at least 2")
    for other in arguments.others:
        # Python would ignore the directory, and import the installed release.
        if not (other / "celeriac").is_dir():
            parser.error(f"{other} does not contain the package celeriac")
    return arguments
