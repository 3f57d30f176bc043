"""Reduces a failing scenario to the steps and features that its failure needs."""

from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any

from simulation.scenario import Scenario, Send
from simulation.simulator import Report


def shrink(failure: Report, run: Callable[[Scenario], Report], has_time: Callable[[], bool]) -> Report:
    """Return the report of the smallest scenario found that has the same kind of violation."""
    return _Shrinker(failure, run, has_time).shrink()


class _Shrinker:
    def __init__(
        self, failure: Report, run: Callable[[Scenario], Report], has_time: Callable[[], bool]
    ) -> None:
        self._best = failure
        self._kind = failure.kinds[0]
        self._run = run
        self._has_time = has_time
        self._tried = {failure.scenario}

    def shrink(self) -> Report:
        previous = None
        while self._best is not previous:
            previous = self._best
            # Removing a step would move every fault that counts all hand-offs.
            self._try(steps=self._best.pinned.steps)
            for name in ("steps", "features", "policies"):
                self._remove_items(name)
            self._try(old_workers=0)
            self._simplify_sends()
        return self._best

    def _try(self, **changes: Any) -> None:
        candidate = replace(self._best.scenario, **changes)
        if candidate in self._tried or not _is_valid(candidate) or not self._has_time():
            return
        self._tried.add(candidate)
        report = self._run(candidate)
        if self._kind in report.kinds:
            self._best = report

    def _remove_items(self, name: str) -> None:
        """Remove ever shorter stretches, from the end, where they do not change what has happened before."""
        size = len(getattr(self._best.scenario, name))
        while size:
            for start in reversed(range(0, len(getattr(self._best.scenario, name)), size)):
                items = getattr(self._best.scenario, name)
                self._try(**{name: items[:start] + items[start + size :]})
            size //= 2

    def _simplify_sends(self) -> None:
        for option in fields(Send):
            steps = list(self._best.scenario.steps)
            for position, step in enumerate(steps):
                if isinstance(step, Send) and step.task != "report":
                    steps[position] = replace(step, **{option.name: option.default})
            self._try(steps=tuple(steps))


def _is_valid(scenario: Scenario) -> bool:
    if scenario.has("ordered") and not scenario.has("concurrency"):
        return False
    if scenario.has("fair") and not scenario.has("limit"):
        return False
    if scenario.old_workers and not scenario.has("add task"):
        return False
    return bool(scenario.sends)
