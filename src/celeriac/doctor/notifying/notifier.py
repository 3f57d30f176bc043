"""The notifier's check: run the rules, update the recorded incidents, and send their messages."""

import copy
import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from datetime import timedelta
from functools import partial

from celeriac.coordination import LeaseTerm, open_coordination
from celeriac.doctor.examination import run_rules
from celeriac.doctor.muting import read_letter_groups
from celeriac.doctor.notifying.delivery import TIMEOUT_S, addresses_of, deliver, describe_incident
from celeriac.doctor.notifying.tracking import IncidentTracker
from celeriac.doctor.rules import RULES
from celeriac.errors import CeleriacError
from celeriac.events import emit
from celeriac.records.incidents import IncidentRecord, IncidentStore, read_incidents
from celeriac.runtime import System
from celeriac.system.deadlines import call_with_timeout, start_call

INTERVAL_S = 30.0
#: A failed delivery is repeated at growing intervals, until its incident has been over for `RETRY_FOR_S`.
RETRY_FOR_S, _LONGEST_RETRY_S = 86_400.0, 600.0
_LEASE = timedelta(seconds=75)
_STORE_TIMEOUT_S = 5.0
#: After `celeriac restart`, it is this process whose code is outdated. "tasks-failed" never leads to a message.
_RULES = tuple(rule for rule in RULES if rule.name not in ("worker-outdated", "tasks-failed"))


class Notifier:
    """Reports a plan's incidents. It works from memory while a store is unavailable, and saves its changes later.

    The arguments are those of `run_rules`.
    """

    def __init__(self, system: System, problems: Sequence[CeleriacError] = ()) -> None:
        plan = system.plan
        self._plan = plan
        self._examine = partial(run_rules, system, problems, _RULES)
        self._addresses = addresses_of(plan)
        self._tracker = IncidentTracker(system)
        self._saved: dict[str, IncidentRecord] = {}
        self._is_loaded = False
        self._coordination = open_coordination(plan.coordination, plan.folder)
        self._holder = secrets.token_hex(8)
        self._term: LeaseTerm | None = None

    def check(self) -> None:
        """Run one check, unless another replica is known to be the leader."""
        report = self._examine() if self._may_lead() else None
        # Other replicas load the records too, so that they know what has been sent if the stores fail.
        self._load()
        if report is None or not self._may_lead():
            self._save()  # The leader must end the incidents that this replica opened during an outage.
            return
        has_letters = any(each.rule == "letters-waiting" for each in report.findings)
        groups = _try_store(partial(read_letter_groups, self._plan), None) if has_letters else []
        self._tracker.update(report, groups, time.time())
        self._save()
        for sending in [start_call(partial(self._send_due, name)) for name in self._addresses]:
            sending.result()
        self._save()
        if self._plan.alerts.heartbeat and (failure := deliver(self._plan.alerts.heartbeat, None)):
            emit("doctor", "notifier.undelivered", to="the heartbeat address", error=failure.reason)

    def close(self) -> None:
        """Let another replica take over."""
        if self._term is not None:
            _try_store(partial(self._coordination.release, self._term), False)
        self._coordination.close()

    def _may_lead(self) -> bool:
        def acquire() -> bool:
            self._term = self._coordination.acquire(f"{self._plan.name}:notifier", self._holder, _LEASE)
            return self._term is not None

        return _try_store(acquire, True)  # A duplicate is better than silence.

    def _unsaved(self) -> list[IncidentRecord]:
        return [each for each in self._tracker.records.values() if each != self._saved.get(each.id)]

    def _load(self) -> None:
        stored = _try_store(partial(read_incidents, self._plan, time.time() - RETRY_FOR_S), None)
        self._is_loaded = stored is not None
        if stored is not None:
            # This replica's outdated copy must not reopen an incident that another one has ended.
            ended = [each for each in stored if each.ended_at and each != self._saved.get(each.id)]
            self._tracker.records = {each.id: each for each in (*stored, *self._unsaved(), *ended)}
            self._saved = {each.id: copy.deepcopy(each) for each in stored}

    def _save(self) -> None:
        unsaved = copy.deepcopy(self._unsaved())

        def save() -> bool:
            with closing(IncidentStore(self._plan.state, self._plan.folder)) as store:
                store.save(unsaved)
            return True

        if self._is_loaded and unsaved and _try_store(save, False):
            self._saved |= {each.id: each for each in unsaved}

    def _send_due(self, name: str) -> None:
        """Send the messages for one address, oldest first. An end never overtakes its start."""
        stop_at = time.monotonic() + TIMEOUT_S
        for record in sorted(self._tracker.records.values(), key=lambda each: each.opened_at):
            for each in record.notifications:
                if each.to != name or each.delivered_at is not None:
                    continue
                if each.retry_at > time.time() or time.monotonic() > stop_at:
                    break
                failure = deliver(self._addresses[name], describe_incident(self._plan, record, each.event))
                each.error = failure.reason if failure else ""
                each.attempts += 1
                if failure:
                    # Waiting for half of the message's age makes the intervals grow.
                    delay_s = max((time.time() - each.created_at) / 2, failure.retry_after_s)
                    each.retry_at = time.time() + min(delay_s, _LONGEST_RETRY_S)
                    emit("doctor", "notifier.undelivered", to=name, error=each.error)
                    break
                each.delivered_at = time.time()
                emit("doctor", "notifier.sent", to=name, title=record.title, change=each.event)


def _try_store[T](call: Callable[[], T], fallback: T) -> T:
    try:
        return call_with_timeout(call, _STORE_TIMEOUT_S)
    except Exception as error:  # The failure of a store is what the notifier must be able to report.
        emit("doctor", "notifier.store_unavailable", error=error)
        return fallback
