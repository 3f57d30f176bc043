"""Reads the history file of the mixed-workload soak and finds lost calls and exceeded limits."""

import json
from collections import Counter, defaultdict
from dataclasses import dataclass
from math import inf
from pathlib import Path

MERGING_KINDS = ("again", "debounced")


@dataclass
class Run:
    task: str
    key: str
    calls: list[int]
    process_group: int
    started_at: float
    ended_at: float = inf


class History:
    def __init__(self, path: Path) -> None:
        path.touch()
        self._path, self._offset = path, 0
        self.sent: dict[int, tuple[str, str]] = {}
        self.accepted: dict[int, str] = {}
        self.rejected: set[int] = set()
        self.completions: Counter[int] = Counter()
        self.runs: dict[str, Run] = {}
        self.killed_at: dict[int, float] = {}

    def refresh(self) -> History:
        with self._path.open("rb") as file:
            file.seek(self._offset)
            complete = file.read().rpartition(b"\n")
        self._offset += len(complete[0]) + len(complete[1])
        for entry in map(json.loads, complete[0].splitlines()):
            match entry["event"]:
                case "sending":
                    self.sent |= dict.fromkeys(entry["calls"], (entry["kind"], entry["key"]))
                case "accepted":
                    self.accepted |= dict.fromkeys(entry["calls"], entry["id"])
                case "rejected":
                    self.rejected.update(entry["calls"])
                case "start":
                    run = Run(entry["task"], entry["key"], entry["calls"], entry["group"], entry["at"])
                    self.runs[entry["run"]] = run
                case "end":
                    run = self.runs[entry["run"]]
                    run.ended_at = entry["at"]
                    self.completions.update(run.calls if entry["is_final"] else ())
        return self

    def unfinished(self) -> list[int]:
        """Return the accepted calls that have not completed, and that no newer call has replaced."""
        newest = {self.sent[call]: call for call in sorted(self.completions)}
        return [
            call
            for call in self.accepted
            if call not in self.completions
            and not (self.sent[call][0] in MERGING_KINDS and newest.get(self.sent[call], -1) > call)
        ]

    def overlaps(self, task: str, capacity: int, *, by_key: bool) -> list[Run]:
        """Return the runs that started while `capacity` others were running."""
        running, excess = defaultdict(list), []
        for run in self._runs_of(task):
            key = run.key if by_key else ""
            running[key] = [other for other in running[key] if self._end_of(other) > run.started_at]
            if len(running[key]) >= capacity:
                excess.append(run)
            running[key].append(run)
        return excess

    def bursts(self, task: str, starts_per_s: int) -> list[Run]:
        """Return the runs that started within a second of `starts_per_s` others."""
        runs = self._runs_of(task)
        pairs = zip(runs, runs[starts_per_s:], strict=False)
        return [last for first, last in pairs if last.started_at - first.started_at < 1.0]

    def _runs_of(self, task: str) -> list[Run]:
        return sorted((run for run in self.runs.values() if run.task == task), key=lambda run: run.started_at)

    def _end_of(self, run: Run) -> float:
        return min(run.ended_at, self.killed_at.get(run.process_group, inf))
