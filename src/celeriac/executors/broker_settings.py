"""The step that adapts the broker's settings to a worker's tasks, and warns of those that it cannot change."""

from typing import Any, override

from celery import bootsteps

from celeriac.executors.time_limits import longest_hold_s
from celeriac.runtime import runtime_of
from celeriac.transports.driver import ServerSettingsTransport


class BrokerSettingsStep(bootsteps.StartStopStep):
    """A consumer step that runs on every new connection, and warns only on the first."""

    requires = ("celery.worker.consumer.tasks:Tasks",)  # type: ignore[assignment]
    _has_warned = False

    @override
    def start(self, parent: Any) -> None:
        """Tell the transport how long the worker may hold a message."""
        transport = parent.connection.transport
        if not isinstance(transport, ServerSettingsTransport):
            return
        plan, queues = runtime_of(parent.app).plan, list(parent.app.amqp.queues.consume_from)
        transport.set_longest_hold(longest_hold_s(plan, parent, queues))
        if not self._has_warned:
            self._has_warned = True
            transport.warn_of_unsafe_settings(plan, queues)
