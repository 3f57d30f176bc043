"""The states of a task. Every accepted task is in exactly one of them."""

from typing import Literal

PendingState = Literal[
    "staged",  # accepted, but not yet published to the broker
    "scheduled",  # waiting for a time: a countdown, a retry or a debounce
    "blocked",  # waiting for a `BlockedReason`
    "ready",  # waiting for a worker
    "reserved",  # held by a worker
    "running",
]

FinishedState = Literal["succeeded", "failed", "dead", "revoked", "expired", "merged"]


BlockedReason = Literal[
    "concurrency",
    "rate",
    "breaker",
    "pause",
    "duplicate",  # an earlier call of the same unique task has not finished
    "batch",
    "dependency",
    "event",
]
