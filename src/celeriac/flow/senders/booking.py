"""Reserves the start times of many calls under a rate before they are published, so that no worker has to defer them.

This only saves a delivery for each call. Workers enforce the rate, and reserve a start for any call that has none.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial

from celeriac.errors import CoordinationError
from celeriac.flow.context import FlowContext
from celeriac.flow.permits.worker_limits import is_any_worker_sweeping_store
from celeriac.flow.rules import TaskLimitResolver
from celeriac.flow.senders.requests import StoreRequests
from celeriac.flow.throttling.rates import SharedRateLimiter
from celeriac.message import TaskMessage
from celeriac.plan.brokers import capabilities_of
from celeriac.publish.admission import Publication

#: Fewer calls under one rate are not worth a request.
MIN_BOOKED = 20

type _Bookings = list[tuple[SharedRateLimiter, list[TaskMessage]]]


class StartBooker:
    """Books the starts of one plan's calls."""

    def __init__(self, context: FlowContext, rules: TaskLimitResolver, requests: StoreRequests) -> None:
        self._context = context
        self._rules = rules
        self._requests = requests

    @contextmanager
    def booking(self, messages: Sequence[TaskMessage], publication: Publication) -> Iterator[None]:
        """Delay messages until their starts, for a block that publishes them. Unused starts are given up."""
        bookings: _Bookings = []
        # The spool and the outbox would book again with every attempt.
        if len(messages) >= MIN_BOOKED and not publication.send.is_stored:
            with suppress(CoordinationError):
                bookings = self._book(messages, publication)
        try:
            yield
        except Exception:
            with suppress(CoordinationError):
                for rate, booked in bookings:
                    cancel = partial(rate.cancel_reservations, [it.id for it in publication.unsent(booked)])
                    self._requests.run(cancel, publication.send, len(booked))
            raise

    def _book(self, messages: Sequence[TaskMessage], publication: Publication) -> _Bookings:
        def book_in_store() -> tuple[_Bookings, list[list[float | None]]]:
            bookings = self._group_by_rate(candidates)
            # Without a worker the starts would pass unused, and later calls would wait for them even after a purge.
            if not bookings or not is_any_worker_sweeping_store(self._context):
                return [], []
            return bookings, [rate.book_starts([it.id for it in booked]) for rate, booked in bookings]

        candidates = [message for message in messages if self._is_candidate(message)]
        # A raised rate must reach these calls, so the broker must be able to bring them forward.
        broker = capabilities_of(str(self._context.app.conf.broker_write_url or ""))
        if len(candidates) < MIN_BOOKED or not broker.withdraws:
            return []
        # The helper thread changes no message, because it may still be running after a timeout.
        bookings, starts = self._requests.run_before_publishing(
            book_in_store, publication.send, len(candidates)
        )
        for (_, booked), times in zip(bookings, starts, strict=True):
            for message, start in zip(booked, times, strict=True):
                if start is not None:
                    message.headers["eta"] = datetime.fromtimestamp(start, UTC).isoformat()
                    message.blocked = "rate"
                    message.limit = next(iter(self._shared_rates(message)), None)
        return bookings

    def _is_candidate(self, message: TaskMessage) -> bool:
        """Return whether a message is a new call that could start at once, and whose ETA may still be set."""
        policy = self._context.policy_for_task(message.name)
        if message.key is None or not (policy.rate or policy.limit):
            return False
        if message.is_repeat or message.identity is not None or message.calls is not None:
            return False
        if message.seal is not None or message.signature is not None:  # Both cover the ETA.
            return False
        # A delayed message would escape `max_length`.
        queue = self._context.plan.queues.get(message.queue)
        is_bounded = queue is not None and queue.max_length is not None
        return not (is_bounded or message.due_at or message.expires_at)

    def _group_by_rate(self, messages: Sequence[TaskMessage]) -> _Bookings:
        rates: dict[tuple[str, ...], SharedRateLimiter | None] = {}
        by_rate: dict[str, list[TaskMessage]] = defaultdict(list)
        for message in messages:
            kind = (message.name, message.key or "", message.queue, *message.limit_keys.values())
            if kind not in rates:
                rates[kind] = self._only_obstacle(message)
            if rate := rates[kind]:
                by_rate[rate.key].append(message)
        limiters = {rate.key: rate for rate in rates.values() if rate}
        return [(limiters[key], booked) for key, booked in by_rate.items() if len(booked) >= MIN_BOOKED]

    def _only_obstacle(self, message: TaskMessage) -> SharedRateLimiter | None:
        """Return the plain rate of a call, if no pause, permit or second rate decides when it starts."""
        task = message.name
        key = message.key or ""
        policy = self._context.policy_for_task(task)
        if self._rules.permit_limits_for(policy, message):
            return None
        if self._context.overrides.find_pause_target_for_task(task, key, message.queue) is not None:
            return None
        match self._rules.task_rate_limit(policy, task, key), *self._shared_rates(message).values():
            case (SharedRateLimiter() as rate,) | (None, SharedRateLimiter() as rate):
                return rate
        return None

    def _shared_rates(self, message: TaskMessage) -> Mapping[str, object]:
        policy = self._context.policy_for_task(message.name)
        return self._rules.shared_rate_limits(policy, message.key or "", message.limit_keys)
