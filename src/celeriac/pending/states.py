"""The states of a task. Every accepted task is in exactly one of them. The glossary defines each."""

from typing import Literal, get_args

PendingState = Literal["staged", "scheduled", "blocked", "ready", "reserved", "running"]
FinishedState = Literal["succeeded", "failed", "dead", "revoked", "expired", "merged"]
UNFINISHED: tuple[str, ...] = get_args(PendingState)
LIFECYCLE: tuple[str, ...] = (*UNFINISHED, *get_args(FinishedState))

#: What the history, the result backend and the verdicts of `celeriac why` call a state. JSON keeps these names.
OTHER_NAMES = {
    "scheduled": ("retrying", "delayed", "RETRY"),
    "ready": ("sent", "returned"),
    "reserved": ("received", "fetched", "RECEIVED"),
    "running": ("STARTED",),
    "succeeded": ("SUCCESS",),
    "failed": ("rejected", "discarded", "FAILURE"),
    "revoked": ("REVOKED",),
}
_WORDS = {name: state for state, names in OTHER_NAMES.items() for name in names}

BlockedReason = Literal[
    "concurrency",
    "rate",
    "breaker",
    "pause",
    "duplicate",  # an earlier call of the same unique task has not finished
    "batch",
    "dependency",
    "event",
    "deploy",  # a worker that received it did not know the task
]


def state_word(name: str) -> str:
    """Return the word that people read for a state. Any other text is returned unchanged."""
    return _WORDS.get(name, name)
