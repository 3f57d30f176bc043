"""Marks the run that tests an open circuit breaker, so that its failure costs the call no retry."""

from celeriac.protocols import TaskRequest

type FailureKinds = tuple[type[BaseException], ...]

#: On a request: what counts as a failure of each breaker that it is testing.
_TRIALS_FIELD = "celeriac_trials"


def begin_trial(request: TaskRequest, breaker_id: str, kinds: FailureKinds) -> None:
    """Record that a run tests a breaker. An eager run would retry at once, and find the breaker open."""
    if not (request.is_eager or request.called_directly):
        vars(request).setdefault(_TRIALS_FIELD, {})[breaker_id] = kinds


def end_trial(request: TaskRequest, breaker_id: str) -> None:
    """Record that the service has not failed, so that later errors of the run are its own."""
    vars(request).get(_TRIALS_FIELD, {}).pop(breaker_id, None)


def is_failed_trial(request: TaskRequest, error: object) -> bool:
    """Return whether an error of a run only shows that an outage continues."""
    trials: dict[str, FailureKinds] = vars(request).get(_TRIALS_FIELD, {})
    return any(isinstance(error, kinds) for kinds in trials.values())
