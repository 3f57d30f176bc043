"""Base classes for transports that deliver messages from kombu's event loop and consume under a lease."""

import os
import socket
import threading
import time
from abc import abstractmethod
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol, override

from kombu.connection import Connection
from kombu.transport import base

from celeriac.errors import BrokerUnavailable
from celeriac.message.wire import KEEP_KEYS_S
from celeriac.system.clock import SYSTEM, Clock
from celeriac.system.polling import wait_until_readable
from celeriac.transports.connection import FailoverConnection
from celeriac.transports.driver import ReceivingWorker, TransportExtensions
from celeriac.transports.lease import Lease
from celeriac.transports.sending import FULL_QUEUE_TIMEOUT_S
from celeriac.transports.unacked import PreAckBuffer, load_pre_ack_buffer

if TYPE_CHECKING:
    from kombu.asynchronous.hub import Hub
    from kombu.asynchronous.timer import Entry

    from celeriac.transports.channel import LeasingChannel

#: The longest that the loop sleeps, which limits the effect of a missed notification.
MAX_LOOP_SLEEP_S = 1.0
#: How often a consumer that cannot reach its server tries the other addresses of a failover list.
_FAILOVER_CHECK_S = 5.0


class Readable(Protocol):
    """A socket or a pipe. The event loop compares these objects, because file descriptors are reused."""

    def fileno(self) -> int: ...


#: What the event loop watches, each with the callback for when it is readable.
type Sources = dict[Readable, Callable[[], object]]


class EventLoopTransport(TransportExtensions, base.Transport):
    """A transport mixin that integrates a driver with kombu's event loop. It must precede kombu's transport."""

    channels: list[Any]
    _loop: Any = None

    def __init__(self, client: Connection, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        #: The event loop's thread id, or 0 if there is no loop.
        self.loop_thread = 0
        #: The descriptor under which each source is registered. `fileno()` returns -1 once a socket is closed.
        self._watched: dict[Readable, int] = {}

    @abstractmethod
    def _sources(self) -> Sources:
        """Return the sockets and pipes to watch."""

    @abstractmethod
    def _deliver_available_messages(self) -> int:
        """Deliver the available messages and return their number."""

    @abstractmethod
    def _request_immediate_iteration(self) -> None:
        """Make the event loop run another iteration without sleeping."""

    def _seconds_until_poll(self) -> float:
        """Return the seconds until the next poll."""
        return MAX_LOOP_SLEEP_S

    @override
    def close_connection(self, connection: object) -> None:
        self.unregister_from_event_loop(connection, self._loop)
        super().close_connection(connection)

    # Without an event loop.

    @override
    def drain_events(self, connection: object, timeout: float | None = None, **_: object) -> None:
        """Deliver the available messages, or wait for one.

        Raises:
            socket.timeout: If no message arrives within `timeout` seconds.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        self._wait_until_readable(0)
        while not self._deliver_available_messages():
            left_s = MAX_LOOP_SLEEP_S if deadline is None else deadline - time.monotonic()
            if left_s <= 0:
                raise socket.timeout  # noqa: UP041 - the name kombu's documentation promises
            self._wait_until_readable(min(left_s, self._seconds_until_poll()))

    def _wait_until_readable(self, timeout_s: float) -> None:
        callbacks = {source.fileno(): callback for source, callback in self._sources().items()}
        if callbacks:
            for descriptor in wait_until_readable(callbacks, timeout_s):
                callbacks[descriptor]()
        elif timeout_s:
            time.sleep(timeout_s)

    # With kombu's event loop.

    @override
    def register_with_event_loop(self, connection: object, loop: Hub) -> None:
        self._loop = loop
        self._update_watched_descriptors(loop)
        loop.on_tick.add(self._deliver_messages_on_loop_tick)

    @override
    def unregister_from_event_loop(self, connection: object, loop: Hub | None) -> None:
        if loop is None:
            return
        loop.on_tick.discard(self._deliver_messages_on_loop_tick)
        self.loop_thread = 0
        for descriptor in list(self._watched.values()):
            loop.remove_reader(descriptor)
        self._watched.clear()
        self._loop = None

    def _update_watched_descriptors(self, loop: Hub) -> None:
        """Update the loop's watched descriptors, which change when connections are replaced."""
        callbacks = self._sources()
        if callbacks.keys() != self._watched.keys():
            for source in self._watched.keys() - callbacks.keys():
                loop.remove_reader(self._watched.pop(source))
            for source in callbacks.keys() - self._watched.keys():
                loop.add_reader(descriptor := source.fileno(), callbacks[source])
                self._watched[source] = descriptor

    def _deliver_messages_on_loop_tick(self) -> None:
        """Deliver messages before the loop sleeps."""
        self.loop_thread = threading.get_ident()
        delivered = self._deliver_available_messages()
        has_new_timer = self._set_timer_for_next_fetch()
        if self._loop is not None:
            self._update_watched_descriptors(self._loop)
        if delivered or has_new_timer:
            # The loop has already computed its sleep. It must not sleep, because Celery queues acknowledgements for the
            # next iteration, and only a new iteration sees the timer.
            self._request_immediate_iteration()

    def _set_timer_for_next_fetch(self) -> bool:
        """Set an event loop timer for when the next delayed message is due, and return whether the timer changed."""
        return False


class LeasingTransport(EventLoopTransport):
    """A transport whose channels fetch messages under their process's lease.

    It accepts these transport options in addition to kombu's:

    - `letters_queue`: The dead-letter queue. Defaults to "celeriac.dead".
    - `queues`: The `max_length` and `when_full` ("block" or "reject") of each bounded queue.
    - `consumer_name`, `lease`, `clock`: The consumer's name, its lease in seconds, and the clock to use.
    - `before_acks`: The import path of a `PreAckBuffer`, which writes buffered results before acknowledgements.
    - `send_within`: How many seconds a send may wait for a full queue.
    - `keep_keys`: How many seconds the broker keeps an idempotency key.
    - `takes_early`: Deliver the delayed messages that `make_delayed_messages_ready` made ready, with a unique
    `sent_as`.
    """

    def __init__(self, client: Connection, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        options: dict[str, Any] = client.transport_options
        self._options = options
        self.clock: Clock = options.get("clock", SYSTEM)
        self.queue_bounds: dict[str, dict[str, Any]] = dict(options.get("queues", {}))
        self.room_patience_s = float(options.get("send_within", FULL_QUEUE_TIMEOUT_S))
        self.keep_keys_s = int(options.get("keep_keys", KEEP_KEYS_S))
        self.before_acks: PreAckBuffer = load_pre_ack_buffer(options)
        self.letters_queue: str = options.get("letters_queue", "celeriac.dead")
        self.takes_early = bool(options.get("takes_early"))
        self.lease: Any = None
        self._lease_pid = 0
        #: The channels that consumed a queue at the last delivery.
        self._fetching: list[Any] = []
        self._fetch_timer: Entry | None = None
        self._fetch_timer_due_at: float | None = None
        self._has_failover = isinstance(client, FailoverConnection) and client.has_failover_urls
        self._check_failover_at = 0.0

    @abstractmethod
    def _new_lease(self, channel: LeasingChannel) -> Lease:
        """Create a lease for this process."""

    def take_lease(self, channel: LeasingChannel) -> Any:
        """Return this process's lease, creating it on first use."""
        if self.lease is None or self._lease_pid != os.getpid():
            self.lease = self._new_lease(channel)
            self._lease_pid = os.getpid()
            self.before_acks.begin()
        return self.lease

    def close_connection(self, connection: object) -> None:
        super().close_connection(connection)
        lease, self.lease = self.lease, None
        if lease is not None and self._lease_pid == os.getpid():
            lease.close()
            self.before_acks.end()

    def prepare_worker(self, consumer: ReceivingWorker) -> None:
        self._options.setdefault("consumer_name", consumer.hostname)

    def _run_channel_maintenance(self) -> bool:
        """Run the channels' maintenance in the lease thread, and return whether it must be repeated soon."""
        channels = list(self.channels)
        for channel in channels:
            channel.run_periodic_maintenance()
        return any(channel.needs_frequent_maintenance for channel in channels)

    def _sources(self) -> Sources:
        return {} if self.lease is None else {self.lease.waker: self._request_fetch_after_wakeup}

    def _request_fetch_after_wakeup(self) -> None:
        if self.lease is None or self.lease.waker.clear():
            self._request_fetch_on_all_channels()

    def _request_fetch_on_all_channels(self) -> None:
        for channel in self.channels:
            channel.request_fetch()

    def _disconnect_if_failover_is_up(self) -> None:
        """Raise `BrokerUnavailable` if the current address is down and another address in the failover list responds.

        The worker then reconnects to that address, where publishers are already sending their tasks.
        """
        client: Any = self.client
        if time.monotonic() < self._check_failover_at:
            return
        if client.is_only_failover_address_up():
            raise BrokerUnavailable(
                "BROKER-660",
                "the broker is unavailable, and another address in its failover list responds.",
                at=f"{client.hostname}:{client.port}",
                fix="workers reconnect by themselves; repair the server, or remove it from the list",
            )
        self._check_failover_at = time.monotonic() + _FAILOVER_CHECK_S

    def _deliver_available_messages(self) -> int:
        if self.lease is not None:
            self.lease.loop_ran_at = time.monotonic()
        if self._has_failover and not self.reaches_server:
            self._disconnect_if_failover_is_up()
        # Deliver broadcasts first, so that a task that was sent after its revocation cannot run before it.
        count = sum([channel.receive_broadcasts() for channel in self.channels])
        channels = self._fetching = [channel for channel in self.channels if channel.is_fetching]
        if len(channels) > 1:
            channels.sort(key=lambda channel: not channel.has_only_no_ack_queues())
        for channel in channels:
            delivered = channel.deliver_available_messages()
            # Messages for slots leave no work for another iteration of the loop.
            count += delivered if channel.demand is None else 0
        for channel in self.channels:
            # If all its queues are paused, it has no fetch that could carry them.
            if channel not in channels and channel.existing_qos is not None:
                channel.flush_buffered_acks()
        return count

    def _request_immediate_iteration(self) -> None:
        if self.lease is not None:
            self.lease.waker.wake(is_news=False)

    def _next_fetch(self) -> tuple[float | None, float]:
        """Return when the next delayed message is due, and the seconds until that or the next poll."""
        due, poll_s = None, MAX_LOOP_SLEEP_S
        for channel in self._fetching:
            poll_s = min(poll_s, channel.poll_interval_s)
            if (channel_due := channel.next_due_time) is not None:
                due = min(channel_due, due or channel_due)
        return due, poll_s if due is None else min(max(due - self.clock.wall(), 0.0), poll_s)

    def _seconds_until_poll(self) -> float:
        _due, poll_s = self._next_fetch()
        return min([poll_s, *(channel.seconds_until_poll for channel in self._fetching)])

    def _set_timer_for_next_fetch(self) -> bool:
        due, poll_s = self._next_fetch()
        if poll_s < MAX_LOOP_SLEEP_S and (due is None or due > self.clock.wall() + poll_s):
            # This broker sends no notifications.
            due = self.clock.wall() + poll_s
        if (
            due is None
            or self._loop is None
            or (self._fetch_timer_due_at is not None and due >= self._fetch_timer_due_at)
        ):
            return False
        if self._fetch_timer is not None:
            self._fetch_timer.cancel()
        self._fetch_timer = self._loop.call_later(
            max(due - self.clock.wall(), 0.0), self._request_fetch_after_timer
        )
        self._fetch_timer_due_at = due
        return True

    def _request_fetch_after_timer(self) -> None:
        self._fetch_timer = self._fetch_timer_due_at = None
        self._request_fetch_on_all_channels()

    def unregister_from_event_loop(self, connection: object, loop: Hub | None) -> None:
        super().unregister_from_event_loop(connection, loop)
        if self._fetch_timer is not None:
            self._fetch_timer.cancel()
            self._fetch_timer = self._fetch_timer_due_at = None
