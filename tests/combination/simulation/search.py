"""Runs new seeds until a time budget is spent, and saves the failures."""

import itertools
import time
from collections.abc import Iterator
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from simulation.generator import generate
from simulation.shrinking import shrink
from simulation.simulator import Report, Simulator, running_simulator


@dataclass
class Search:
    """One search.

    Attributes:
        directory: Where the failing scenarios are saved.
        shrink_s: The time for shrinking one failure. The last one can exceed the budget by this much.
        store: The store of every scenario. By default, each seed chooses one.
        bug: An injected bug. The search then ends at the first scenario that fails only with it.
        is_verbose: Whether to print the history of each failure, which has log messages with `logs`.
    """

    minutes: float
    directory: Path
    shrink_s: float
    store: str | None = None
    bug: str | None = None
    is_verbose: bool = False
    logs: bool = False
    _started_at: float = field(default_factory=time.monotonic)
    _is_stopped: bool = False
    _findings: list[Path] = field(default_factory=list)

    def run(self, first_seed: int, jobs: int) -> list[Path]:
        """Return the files of the scenarios that have failed."""
        print(f"Searching for {self.minutes:g} minutes, from seed {first_seed}.", flush=True)
        seeds = itertools.count(first_seed)
        with ThreadPoolExecutor(jobs) as pool:
            futures = [pool.submit(self._run_seeds, seeds) for _ in range(jobs)]
            try:
                wait(futures, return_when=FIRST_EXCEPTION)
            finally:
                self._is_stopped = True
        for future in futures:
            future.result()
        count = next(seeds) - first_seed
        print(f"{len(self._findings)} of {count} scenarios failed in {self._elapsed_minutes():.1f} minutes.")
        return self._findings

    def _elapsed_minutes(self) -> float:
        return (time.monotonic() - self._started_at) / 60

    def _is_over(self) -> bool:
        if self.bug and self._findings:
            return True
        return self._is_stopped or self._elapsed_minutes() >= self.minutes

    def _run_seeds(self, seeds: Iterator[int]) -> None:
        with running_simulator() as simulator:
            while not self._is_over():
                scenario = generate(next(seeds), self.store)
                report = simulator.run(scenario, bug=self.bug, logs=self.logs)
                if not report.violations:
                    continue
                if self.bug and simulator.run(scenario).violations:
                    print(f"Seed {scenario.seed} also fails without {self.bug}.", flush=True)
                    continue
                print(f"Seed {scenario.seed} failed after {self._elapsed_minutes():.1f} minutes.", flush=True)
                self.save(report, simulator)

    def save(self, failure: Report, simulator: Simulator) -> None:
        """Shrink a failing scenario, and write it to a file."""
        path = self.directory / f"{failure.kinds[0].replace(' ', '-')}-{failure.scenario.seed}.json"
        self._findings.append(path)
        self.directory.mkdir(parents=True, exist_ok=True)
        path.write_text(failure.scenario.to_json())  # Shrinking may be interrupted.
        deadline = time.monotonic() + self.shrink_s
        smallest = shrink(
            failure,
            partial(simulator.run, bug=self.bug, logs=self.logs),
            lambda: time.monotonic() < deadline and not self._is_stopped,
        )
        path.write_text(smallest.scenario.to_json())
        print(smallest.describe(f"Saved {path}", with_history=self.is_verbose), flush=True)
