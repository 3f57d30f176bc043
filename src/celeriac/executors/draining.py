"""Lets a worker that is waiting for its last tasks be told to terminate them.

Celery stops remote control before that wait, so only SIGQUIT or SIGKILL could end a hung task.
"""

from collections.abc import Mapping
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, override

from celery import bootsteps, signals
from celery.utils.collections import AttributeDict
from celery.worker import state
from celery.worker.consumer.control import Control
from celery.worker.control import Panel
from kombu.message import Message

from celeriac.internals.worker import snapshot_request_set
from celeriac.protocols import Worker
from celeriac.system.loops import BackgroundLoop
from celeriac.system.pool_process import SLOT

#: The commands that find and terminate tasks. Others get no reply, so the worker still counts as gone.
_COMMANDS = ("revoke", "terminate", "revoke_by_stamped_headers", "active", "query_task")
_POLL_S, _RECONNECT_S = 0.1, 1.0
#: Short tasks end before a connection would be of any use.
_FIRST_DELAY_S = 0.5


class _Terminations(list[tuple[int, int | None]]):
    """Stands in for the pool while a command runs, so that a task ends only after its revocation is recorded.

    The main thread would otherwise requeue the task and exit in the meantime.
    """

    def terminate_job(self, pid: int, signal: int | None = None) -> None:
        self.append((pid, signal))


class DrainingControl(bootsteps.StartStopStep):
    """The worker bootstep that receives commands between the end of the consumer and the end of the pool."""

    # Steps stop in reverse order, and the consumer is always the first. `Shutdown` may wait for the tasks.
    requires: Any = ("celeriac.executors.stopping:Shutdown",)

    def __init__(self, worker: Worker, **options: Any) -> None:
        super().__init__(worker, **options)
        self._worker = worker
        self._connection: Any = None
        self._loop = BackgroundLoop(
            "draining-control",
            self._receive_commands,
            _RECONNECT_S,
            first_delay_s=_FIRST_DELAY_S,
            on_stop=self._disconnect,
        )

    @override
    def stop(self, worker: Worker) -> None:
        """Start listening, because the worker is about to wait for the pool."""
        SLOT.set_draining(is_draining=True)
        control = worker.consumer.blueprint.steps.get(Control.name)
        if control in worker.consumer.steps and state.should_terminate is None:
            signals.worker_shutdown.connect(self._stop_listening)
            self._loop.start()

    def _stop_listening(self, **_: object) -> None:
        self._loop.stop(timeout_s=1.0)

    def _receive_commands(self) -> float | None:
        if self._connection is None and not state.active_requests:
            return None
        try:
            if self._connection is None:
                self._connect()
            with suppress(TimeoutError):
                self._connection.drain_events(timeout=_POLL_S)
        except Exception:
            self._disconnect()
            raise
        return 0.0

    def _connect(self) -> None:
        app, hostname, terminations = self._worker.app, self._worker.hostname, _Terminations()
        self._connection = app.connection_for_read(heartbeat=0)
        self._connection.ensure_connection(max_retries=0)
        handlers = {name: Panel.data[name] for name in _COMMANDS}
        consumer = SimpleNamespace(pool=terminations)
        panel_state = AttributeDict(app=app, hostname=hostname, consumer=consumer, tset=snapshot_request_set)
        node = app.control.mailbox.Node(hostname, panel_state, self._connection.default_channel, handlers)

        def on_command(body: Mapping[str, object], message: Message) -> None:
            try:
                if body.get("method") in handlers:
                    node.handle_message(body, message)
            finally:
                while terminations:
                    self._worker.pool.terminate_job(*terminations.pop())

        node.listen(callback=on_command)

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(Exception):  # It may already be broken.
                connection.release()
