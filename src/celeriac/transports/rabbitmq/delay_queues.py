"""The queues in which delayed tasks wait at RabbitMQ.

A message passes through kombu's 28 delay levels. Level n holds it for 2**n seconds, and the bits of the delay in its
routing key select the levels. It then enters its own queue's exit queue, which forwards it immediately. RabbitMQ stops
dead-lettering from a queue while 32 of its messages cannot be delivered, so without exit queues, one full or deleted
task queue would block the shared levels.

None of these queues has a consumer, so a queue expiry policy would delete them with their messages. Fetching a message
and requeueing it is the only way to mark a quorum queue as used. A message's path is marked when it is published, and a
long delay is split into stages that are shorter than the expiry period. The message is then back in its own queue
before its path can expire, even if no process is running.
"""

import hashlib
import re
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any

from amqp import Channel, spec
from amqp.exceptions import AccessRefused, NotFound, PreconditionFailed
from amqp.protocol import queue_declare_ok_t
from kombu.connection import Connection
from kombu.transport.native_delayed_delivery import (
    CELERY_DELAYED_DELIVERY_EXCHANGE,
    MAX_LEVEL,
    MAX_NUMBER_OF_BITS_TO_USE,
    calculate_routing_key,
    declare_native_delayed_delivery_exchanges_and_queues,
    level_name,
)
from kombu.transport.virtual.base import Channel as VirtualChannel

from celeriac.events import emit
from celeriac.transports.rabbitmq import management
from celeriac.transports.rabbitmq.options import seconds_option
from celeriac.transports.rabbitmq.reconnecting import temporary_connection

#: The prefix of all queues and exchanges that are used for delays.
PREFIX = "celery_delayed_"
#: The longest stage of a delay, about 18 hours. It is safe under an unknown expiry policy of a day or more.
MAX_STAGE_S = 2**16
#: The transport option that states the expiry period of the delay queues, in seconds.
_EXPIRY_OPTION = "delay_queue_expiry"
#: How long the expiry policies are cached.
_POLICIES_TTL_S = 60.0
#: How long the event loop waits for the upkeep, which may itself be waiting for an unavailable queue.
_LOCK_TIMEOUT_S = 10.0
#: For this long after a queue was marked as used, it is assumed to exist.
_RECENT_USE_S = 5.0
#: How often the workers that share the upkeep are counted.
_RECOUNT_S = 120.0
LEVELS = [level_name(level) for level in range(MAX_LEVEL, -1, -1)]
#: A routing key has at most 255 bytes, of which the delay takes 56.
_PLAIN_NAME = re.compile(r"[A-Za-z0-9_-]{1,150}")


def delay_exit_queue_name(queue: str) -> str:
    """Return the name of the queue that forwards due messages from the delay queues to `queue`.

    The name contains no dots, so no other topic binding matches it.
    """
    if not _PLAIN_NAME.fullmatch(queue):
        digest = hashlib.sha256(queue.encode()).hexdigest()[:12]
        queue = f"{re.sub(r'[^A-Za-z0-9_-]', '_', queue)[:130]}~{digest}"
    return f"{PREFIX}for_{queue}"


def exit_queue_arguments(queue: str) -> dict[str, object]:
    """Return the arguments of the queue that forwards due messages to `queue`."""
    return {
        "x-queue-type": "quorum",
        "x-message-ttl": 0,
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": queue,
        # Keep each message until the task queue has confirmed it. RabbitMQ requires this overflow mode for that.
        "x-dead-letter-strategy": "at-least-once",
        "x-overflow": "reject-publish",
    }


def delay_exit_exchange_and_binding_key(queue: str) -> tuple[str, str]:
    """Return the exchange and the binding key through which a queue receives messages whose delay has ended."""
    return CELERY_DELAYED_DELIVERY_EXCHANGE, "*." * MAX_NUMBER_OF_BITS_TO_USE + queue


def sample_delay_queue_and_exchange_names(queues: Iterable[str]) -> list[str]:
    """Return examples of the queue and exchange names that delays use, for checking the user's permissions on them."""
    return [LEVELS[-1], LEVELS[0], CELERY_DELAYED_DELIVERY_EXCHANGE, *map(delay_exit_queue_name, queues)]


def configured_delay_queue_expiry_s(transport_options: Mapping[str, object]) -> float | None:
    """Return the expiry period of the delay queues, if the transport options state one.

    Raises:
        BrokerError: If it is not a positive number.
    """
    return seconds_option(transport_options, _EXPIRY_OPTION)


def count_delayed_messages(channel: Channel) -> int:
    """Return the total number of messages in RabbitMQ's delay queues."""
    total = 0
    for name in LEVELS:
        try:
            total += channel.queue_declare(name, passive=True).message_count
        except AccessRefused:
            break
        except NotFound:
            # RabbitMQ logs an error for every missing queue, so first check whether delays were ever used.
            if name == LEVELS[0] and not _has_delay_exchanges(channel):
                break
    return total


def _has_delay_exchanges(channel: Channel) -> bool:
    try:
        channel.exchange_declare(CELERY_DELAYED_DELIVERY_EXCHANGE, "topic", passive=True)
    except NotFound, AccessRefused:
        return False
    return True


class DelayQueues:
    """Creates the delay queues and keeps them from expiring, for one process. Thread-safe.

    Args:
        connect: Returns a new, unopened connection.
        level_type: Returns the queue type of the levels, "quorum" or "classic".
        management_url: The management API, from which expiry policies are read.
    """

    def __init__(
        self,
        connect: Callable[[], Connection],
        level_type: Callable[[], str],
        management_url: str | None = None,
    ) -> None:
        self._connect, self._level_type, self._management_url = connect, level_type, management_url
        self._policies: list[management.Policy] = []
        self._read_policies_at = 0.0
        self._longest_stages_s: dict[str, int] = {}
        self._lock = threading.Lock()
        self._connection: Any = None
        self._workers, self._recount_at = 1, 0.0
        self._has_declared_levels = False
        self._used_at: dict[str, float] = {}
        #: For each task queue, the queue that is bound to the last level on its behalf.
        self._exit_queues: dict[str, str] = {}

    def prepare_route_for_delay(self, queue: str, delay_s: int) -> tuple[str, str]:
        """Return the exchange and routing key that delay a message, after making sure that the delay queues exist.

        A long delay is shortened. The worker that receives the message early delays it again.
        """
        if delay_s > (longest_s := self._longest_delay_stage_s(queue)):
            # A power of two passes through only one level.
            delay_s = 1 << longest_s.bit_length() - 1
        levels = [level_name(level) for level in range(delay_s.bit_length()) if delay_s >> level & 1]
        if not self._lock.acquire(timeout=_LOCK_TIMEOUT_S):
            raise TimeoutError("the delay queues do not respond")
        try:
            if queue not in self._exit_queues or not all(
                map(self._was_recently_used, [*levels, self._exit_queues[queue]])
            ):
                self._run_with_reconnect(lambda channel: self._ensure_delay_queues(channel, levels, [queue]))
            return level_name(MAX_LEVEL), calculate_routing_key(delay_s, self._exit_queues[queue])
        finally:
            self._lock.release()

    def _longest_delay_stage_s(self, queue: str) -> int:
        if time.monotonic() >= self._read_policies_at:
            self._load_expiry_policies()
        if not self._policies:
            return MAX_STAGE_S
        if queue not in self._longest_stages_s:
            names = [*LEVELS, delay_exit_queue_name(queue)]
            periods_s = [
                policy.definition["expires"] / 1000
                for policy in self._policies
                if any(map(policy.matches, names))
            ]
            # Half of the period is left for a busy broker.
            stages_s = [max(int(period_s - _RECENT_USE_S) // 2, 1) for period_s in periods_s]
            self._longest_stages_s[queue] = min([MAX_STAGE_S, *stages_s])
        return self._longest_stages_s[queue]

    def _load_expiry_policies(self) -> None:
        self._read_policies_at = time.monotonic() + _POLICIES_TTL_S
        settings: Any = self._connect()
        if expiry_s := configured_delay_queue_expiry_s(settings.transport_options):
            self._policies = [management.Policy(_EXPIRY_OPTION, "", {"expires": expiry_s * 1000})]
        elif self._management_url:
            try:
                policies = management.list_policies(self._management_url, settings.virtual_host or "/")
                self._policies = [policy for policy in policies if policy.definition.get("expires")]
            except (OSError, ValueError) as error:
                emit("broker", "rabbitmq.policies_unknown", error=error)
        self._longest_stages_s = {}

    def forget_declarations(self) -> None:
        """Declare everything again on the next use, because RabbitMQ could not route a message."""
        with self._lock:
            self._has_declared_levels = False
            self._used_at.clear()
            self._exit_queues.clear()

    def prevent_queue_expiry(self, queues: Collection[str]) -> int | None:
        """Reset the expiry timers of the delay queues that may be needed, and recreate those that are missing.

        Returns:
            None if delays have never been used, 0 if no task is delayed, and otherwise the approximate number of
            workers that share this duty.
        """
        with self._lock:
            has_tasks: bool | None = self._run_with_reconnect(
                lambda channel: self._refresh_needed_delay_queues(channel, queues)
            )
            if not has_tasks:
                self._disconnect()
                return None if has_tasks is None else 0
        # Outside the lock, because a task queue on a node that is down does not respond.
        if time.monotonic() >= self._recount_at:
            self._recount_at = time.monotonic() + _RECOUNT_S
            self._workers = 1
            with suppress(TimeoutError), temporary_connection(self._connect()) as connection:
                replies = [_declare_queue_passively(connection.default_channel, queue) for queue in queues]
                self._workers = max([1, *(reply.consumer_count for reply in replies if reply)])
        return self._workers

    def _refresh_needed_delay_queues(self, channel: Channel, queues: Collection[str]) -> bool | None:
        if not _has_delay_exchanges(channel):
            return None
        counts = [_declare_queue_passively(channel, name) for name in LEVELS]
        highest = next((index for index, reply in enumerate(counts) if reply and reply.message_count), None)
        if highest is None:
            # Tasks can still be waiting in an exit queue, which does not report them.
            for name in map(delay_exit_queue_name, queues):
                with suppress(AccessRefused):
                    self._restart_queue_expiry(channel, name)
            return False
        self._ensure_delay_queues(channel, LEVELS[highest:], {*queues, *self._exit_queues})
        return True

    def _ensure_delay_queues(self, channel: Channel, levels: Iterable[str], queues: Iterable[str]) -> None:
        missing = [name for name in levels if not self._restart_queue_expiry(channel, name)]
        if missing and self._has_declared_levels:
            emit("broker", "rabbitmq.delay_queue_missing", error=", ".join(missing))
        if missing or not self._has_declared_levels:
            # kombu does not close the channel that it opens for this.
            with temporary_connection(self._connect()) as connection:
                declare_native_delayed_delivery_exchanges_and_queues(connection, self._level_type())
            self._has_declared_levels = True
        for queue in queues:
            exit_queue = self._exit_queues.get(queue)
            if exit_queue == queue:
                self._bind_without_exit_queue(channel, queue)
            elif exit_queue is None or not self._restart_queue_expiry(channel, exit_queue):
                self._declare_exit_queue(channel, queue)

    def _declare_exit_queue(self, channel: Channel, queue: str) -> None:
        name = delay_exit_queue_name(queue)
        try:
            channel.queue_declare(
                name, durable=True, auto_delete=False, arguments=exit_queue_arguments(queue)
            )
            channel.queue_bind(name, *delay_exit_exchange_and_binding_key(name))
        except (AccessRefused, PreconditionFailed) as error:
            emit("broker", "rabbitmq.delay_upkeep_failed", error=error)
            self._bind_without_exit_queue(channel, queue)
            return
        self._exit_queues[queue] = name
        self._restart_queue_expiry(channel, name)

    def _bind_without_exit_queue(self, channel: Channel, queue: str) -> None:
        """Bind a task queue directly to the delay exchange, because the user may not declare a forwarding queue."""
        channel.queue_bind(queue, *delay_exit_exchange_and_binding_key(queue))
        self._exit_queues[queue] = queue
        self._used_at[queue] = time.monotonic()

    def _was_recently_used(self, name: str) -> bool:
        return name in self._used_at and time.monotonic() - self._used_at[name] < _RECENT_USE_S

    def _restart_queue_expiry(self, channel: Channel, name: str) -> bool:
        """Restart a queue's expiry timer. Return False if the queue does not exist."""
        if self._was_recently_used(name):
            return True
        try:
            message = channel.basic_get(name)
        except NotFound:
            return False
        if message is not None:
            # The message keeps its place and its TTL. Before RabbitMQ 4.3 this counts towards the delivery limit,
            # at which the message moves on early. A worker then delays it again for the remaining time.
            channel.send_method(spec.Basic.Nack, "Lbb", (message.delivery_tag, False, True))
        self._used_at[name] = time.monotonic()
        return True

    def _run_with_reconnect[T](self, action: Callable[[Channel], T]) -> T:
        if self._connection is not None:
            connection_errors = self._connection.connection_errors
            try:
                return self._run_on_new_channel(action)
            except TimeoutError:
                raise
            except connection_errors:
                pass  # The server may have closed an idle connection.
        self._connection = self._connect()
        return self._run_on_new_channel(action)

    def _run_on_new_channel[T](self, action: Callable[[Channel], T]) -> T:
        try:
            self._connection.ensure_connection(max_retries=1, interval_start=0)
            # Celeriac's channel would buffer the requeue and accept a queue with other arguments.
            channel = Channel(self._connection.connection, auto_decode=False)
            channel.open()
            result = action(channel)
            # Closing the channel after a timeout would wait for a second one.
            channel.close()
        except BaseException:
            connection, self._connection = self._connection, None
            connection.collect()
            raise
        return result

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        connection.release()


def _declare_queue_passively(channel: Channel | VirtualChannel, queue: str) -> queue_declare_ok_t | None:
    with suppress(NotFound):
        return channel.queue_declare(queue, passive=True)
    return None
