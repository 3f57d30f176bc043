"""Repeats the named scenarios, or searches new ones for --minutes. The exit code is 1 if any has a violation."""

import argparse
import os
import random
import sys
from pathlib import Path

from simulation.bugs import BUGS
from simulation.catalog import SAVED, parse
from simulation.scenario import STORES
from simulation.search import Search
from simulation.simulator import running_simulator


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="simulation", description=__doc__)
    add = parser.add_argument
    add(
        "names",
        nargs="*",
        help='seeds, ranges like 0-99, saved scenarios, or names like "steps/lost reply/3"',
    )
    add("--store", choices=STORES, help="the coordination store; with -broker, the broker is there too")
    add("--bug", choices=BUGS, help="inject a bug; a search then ends when it has found it")
    add("--verbose", action="store_true", help="print histories; in a search, those of the failures")
    add("--logs", action="store_true", help="add log messages to those histories")
    add(
        "--shrink",
        action="store_true",
        help="shrink and save the named scenarios that fail, as a search does",
    )
    add("--minutes", type=float, default=0, help="search for this long")
    add(
        "--jobs", type=int, default=os.cpu_count(), help="the search's processes (default: one for each core)"
    )
    add("--first-seed", type=int, default=random.randrange(10**9), help="where to start (default: random)")
    add(
        "--shrink-seconds", type=float, default=120, help="the time for shrinking each failure (default: 120)"
    )
    add(
        "--save-to",
        type=Path,
        default=SAVED,
        help="the directory for failures (default: where CI finds them)",
    )
    arguments = parser.parse_args()
    if bool(arguments.names) == (arguments.minutes > 0):
        parser.error("give either scenarios or a positive number of --minutes")
    if arguments.jobs < 1:
        parser.error("--jobs must be at least 1")
    try:
        arguments.scenarios = list(parse(arguments.names, arguments.store))
    except (LookupError, OSError) as error:
        parser.error(str(error))
    return arguments


def main() -> int:
    arguments = parse_arguments()
    search = Search(
        arguments.minutes,
        arguments.save_to,
        arguments.shrink_seconds,
        arguments.store,
        arguments.bug,
        is_verbose=arguments.verbose,
        logs=arguments.logs,
    )
    if not arguments.names:
        findings = search.run(arguments.first_seed, arguments.jobs)
        return int(bool(findings))
    failures = 0
    with running_simulator() as simulator:
        for name, scenario in arguments.scenarios:
            report = simulator.run(scenario, bug=arguments.bug, logs=arguments.logs)
            failures += bool(report.violations)
            if arguments.verbose or report.violations:
                print(report.describe(name, with_history=arguments.verbose), flush=True)
            if arguments.shrink and report.violations:
                search.save(report, simulator)
    print(f"{failures} of {len(arguments.scenarios)} scenarios failed.")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
