"""A path is a list of stages, of which each task gets only those that its policy needs."""

from collections.abc import Callable

from celeriac.plan import Policy
from celeriac.protocols import BoundTask

NO_POLICY = Policy()
#: Only a process that keeps creating apps has more policies than this.
_MAX_COMPOSED = 4096


def policy_of(task: BoundTask) -> Policy:
    """Return a task's policy. A task of another base class lacks the attribute until one is applied."""
    return getattr(task, "policy", None) or NO_POLICY


def always(_: Policy) -> bool:
    """The condition of a stage that every task has."""
    return True


class Path[T]:
    """Stages in their order. Each is a function that changes a call or a run, and the policies that need it."""

    def __init__(self, *stages: tuple[Callable[[T], None], Callable[[Policy], object]]) -> None:
        self._stages = stages
        # A policy may hold lists, so it has no hash. Keeping it alive keeps its id from being reused.
        self._composed: dict[int, tuple[Policy, list[Callable[[T], None]]]] = {}

    def stages_for(self, policy: Policy) -> list[Callable[[T], None]]:
        """Return the stages of a task's policy. They are selected once."""
        try:
            return self._composed[id(policy)][1]
        except KeyError:
            if len(self._composed) >= _MAX_COMPOSED:
                self._composed.clear()
            stages = [stage for stage, is_needed in self._stages if is_needed(policy)]
            self._composed[id(policy)] = policy, stages
            return stages
