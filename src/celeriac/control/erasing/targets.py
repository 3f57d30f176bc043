"""What an erasure has found."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import islice

_CHUNK = 500


@dataclass
class Targets:
    """The tasks to erase.

    Attributes:
        keys: The forms of the key that is being erased, if there is one.
        ids: All of the tasks, including the `waiting`, the `left` and the `unknown` ones.
        left: Those that cannot be erased yet, each with the rest of a sentence that says why.
        unknown: The given ids that no store has.
        groups: The groups to which each of them, or one of its later steps, belongs.
        later_steps: The ids of the steps that follow each of them in its workflow.
        parents: The task that has sent each of them, where that is known.
        gaps: One sentence for whatever could not be searched, or has been left out.
    """

    keys: tuple[str, ...] = ()
    ids: set[str] = field(default_factory=set)
    waiting: set[str] = field(default_factory=set)
    left: dict[str, str] = field(default_factory=dict)
    unknown: set[str] = field(default_factory=set)
    groups: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    later_steps: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    parents: dict[str, str] = field(default_factory=dict)
    gaps: list[str] = field(default_factory=list)

    def leave(self, task_ids: Collection[str], reason: str) -> None:
        """Keep some of the tasks, so that a later erasure finds them again."""
        for task_id in self.ids.intersection(task_ids):
            self.left.setdefault(task_id, reason)

    def erasable(self) -> set[str]:
        """Return the ids whose data is deleted."""
        return self.ids - self.left.keys()

    def with_later_steps(self, task_ids: Collection[str]) -> set[str]:
        """Return some of the ids, and those of the steps that follow them."""
        return set(task_ids).union(*(self.later_steps.get(task_id, ()) for task_id in task_ids))


def in_chunks(ids: Collection[str]) -> list[tuple[str, ...]]:
    """Split ids into parts that fit into one request."""
    remaining = iter(sorted(ids))
    return list(iter(lambda: tuple(islice(remaining, _CHUNK)), ()))
