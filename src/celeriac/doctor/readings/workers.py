"""Readings from the workers: their vitals, and the offsets of their clocks."""

import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
lazy from celery import Celery

from celeriac.observe.heartbeat import heartbeats_folder, read_worker_health
from celeriac.observe.vitals import Vitals
from celeriac.plan import Plan

_REPLY_TIMEOUT_S = 1.5
#: The vitals in an older heartbeat come from a worker whose event loop is blocked, and may be outdated.
_MAX_HEARTBEAT_AGE_S = 10.0


class ClockSkew(msgspec.Struct, frozen=True, kw_only=True):
    """The offset of a worker's clock, which is `ahead_s` ahead of this host's, plus or minus `unsure_s`."""

    at: str
    ahead_s: float
    unsure_s: float


class WorkerReadings(NamedTuple):
    """The vitals of the workers that report them, and the clock offsets of those that replied. Both are by worker."""

    vitals: Mapping[str, Vitals]
    clocks: Mapping[str, ClockSkew]


def read_workers(plan: Plan, app: Celery, names: Sequence[str]) -> WorkerReadings:
    """Read this host's heartbeat files, and ask the named workers. Errors from the broker client propagate."""
    vitals = {
        worker.name: worker.vitals
        for worker in read_worker_health(heartbeats_folder(plan))
        if worker.vitals is not None and worker.beat_age_s < _MAX_HEARTBEAT_AGE_S
    }
    clocks: dict[str, ClockSkew] = {}

    def on_reply(reply: dict[str, object]) -> None:
        replied_at = time.time()
        for worker, answer in reply.items():
            if isinstance(answer, dict) and answer.get("vitals"):
                report = vitals[worker] = msgspec.convert(answer["vitals"], Vitals)
                clocks[worker] = ClockSkew(
                    at=worker.partition("@")[2],
                    ahead_s=report.at - (requested_at + replied_at) / 2,
                    unsure_s=(replied_at - requested_at) / 2,
                )

    requested_at = time.time()
    if names:
        control: Any = app.control
        control.broadcast(
            "celeriac_worker",
            arguments={"vitals": True},
            destination=list(names),
            reply=True,
            timeout=_REPLY_TIMEOUT_S,
            callback=on_reply,
        )
    return WorkerReadings(vitals, clocks)
