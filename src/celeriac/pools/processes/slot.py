"""The parent's handle for a slot: its process, its shared memory and its pipes."""

from __future__ import annotations

import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import Any, Literal, NamedTuple

from billiard.context import ForkProcess

from celeriac.pools.processes.dead_slot_messages import DuplicatedRabbitMQSocket, RunningMessageCopyFile
from celeriac.pools.processes.slot_memory import RunningTaskRecord, SlotSharedMemory
from celeriac.pools.processes.slow_tasks import SLOW_S, PrefetchedMessagesFile
from celeriac.stores.pool_process import SLOT

#: Seconds for `finally` blocks before SIGKILL, after a hard time limit and after a revocation.
_AFTER_LIMIT_S, _AFTER_REVOKE_S = 0.1, 3.0

#: Labels for the descriptors that a slot sends: its consumer lock and its broker socket.
CONSUMER_LOCK, BROKER_SOCKET = b"guard", b"wire"

#: Runs first in a new process, to close the descriptors of the other slots.
CloseInherited = Callable[[], None]


class TerminationRequest(NamedTuple):
    """A request to terminate one task run.

    Attributes:
        number: The run's number.
        why: "limit" for the hard time limit, "revoked" for a revocation, or "cancelled" for a cold shutdown.
        value: The time limit in seconds, or the signal number.
    """

    number: int
    why: Literal["limit", "revoked", "cancelled"]
    value: float = 0.0


class SlotProcessHandle:
    """One slot of the pool, and its current process.

    Attributes:
        order: The latest termination request. It may refer to a run that has already ended.
        is_retiring: Whether the slot is removed when its process exits.
        is_unsettled: Whether the previous process's tasks must be recovered before a new process starts.
    """

    def __init__(self, number: int, names: list[str]) -> None:
        self.number = number
        self.memory, self.copy = SlotSharedMemory(names), RunningMessageCopyFile()
        self.prefetched = PrefetchedMessagesFile()
        self.order: TerminationRequest | None = None
        self.is_retiring = self._is_told_to_stop = False
        self.is_unsettled = False
        self._consumer_lock: int | None = None
        self.wire: DuplicatedRabbitMQSocket | None = None
        self.started_at = 0.0
        self.pid = 0
        self.process: Any = None
        self.line: Connection | None = None
        self.descriptors: socket.socket | None = None
        self._kill_at = 0.0
        self._soft_limited_run = 0
        self._request_number = 0
        self._slow_run = 0
        self._send_lock = threading.RLock()
        # Keeps the shared memory and the files open while the lease keeper's thread reads them.
        self._close_lock = threading.RLock()
        # Prevents the process from being reaped, and its id reused, while a signal is being sent.
        self._reap_lock = threading.RLock()

    def start(
        self,
        live: Callable[[SlotSharedMemory, Connection, RunningMessageCopyFile, socket.socket], int],
        clear: CloseInherited,
    ) -> None:
        """Fork the slot's process. Call this in the main thread, because the child dies with the forking thread."""
        self.memory.reset_for_new_process()
        self.line, child_pipe = Pipe()
        self.descriptors, child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.descriptors.setblocking(False)

        def run_child_process() -> None:
            clear()
            raise SystemExit(live(self.memory, child_pipe, self.copy, child_socket))

        self.process = ForkProcess(target=run_child_process, name=f"Slot-{self.number}", daemon=True)
        # Celery's `%i` in a log file name, and applications that assign a GPU to each process, read this.
        self.process.index = self.number - 1
        self.process.start()
        child_pipe.close()
        child_socket.close()
        self.pid, self.started_at = self.process.pid, time.monotonic()
        self.order, self.is_retiring, self._kill_at, self._soft_limited_run = None, False, 0.0, 0
        self._is_told_to_stop = False

    def exit_code(self) -> int | None:
        """Return the exit code, or None while the process is running. A negative code is a signal number."""
        with self._reap_lock:
            return self.process.exitcode if self.process is not None else 0

    def send_signal(self, number: int) -> None:
        """Send a signal to the process, if it is running."""
        with self._reap_lock:
            if self.process is not None and self.process.exitcode is None:
                with suppress(ProcessLookupError):
                    os.kill(self.pid, number)

    def enforce_time_limits(self, now: float) -> None:
        """Signal a task that has exceeded a time limit, and kill a process that has ignored a termination."""
        run = self.memory.current_run()
        if self._kill_at and self.order is not None:
            if run is None or run.number != self.order.number:
                self._kill_at = 0.0  # the run has already ended
            elif now >= self._kill_at:
                self._kill_at = 0.0
                self.send_signal(signal.SIGKILL)
        elif run is not None and not SLOT.is_process_storing_result(self.pid):
            spent_s = now - run.since
            if run.hard_s and spent_s >= run.hard_s:
                self.terminate_running_task(
                    TerminationRequest(run.number, "limit", run.hard_s), signal.SIGTERM, _AFTER_LIMIT_S
                )
            elif run.soft_s and spent_s >= run.soft_s and self._soft_limited_run != run.number:
                self.raise_soft_time_limit_in_task(run.number)

    def request_flush_if_task_is_slow(self, now: float) -> bool:
        """Tell the process to write its buffers if its task has just become slow, and return whether it has."""
        run = self.current_run()
        if run is None or run.number == self._slow_run or now - run.since <= SLOW_S:
            return False
        # The main thread may be blocked on a full pipe, which must not delay the time limits.
        if self._send_lock.acquire(blocking=False):
            self._slow_run = run.number
            try:
                self.send_command("flush")
            finally:
                self._send_lock.release()
        return True

    def consumer_id_and_current_run(self) -> tuple[str, RunningTaskRecord] | None:
        """Return the consumer id and the running task, or None if the slot is idle or holds no lease."""
        with self._close_lock:
            run = self.current_run()
            consumer = self.memory.read_consumer_id() if run is not None else ""
        return (consumer, run) if run is not None and consumer else None

    @contextmanager
    def lock_prefetched_messages(self, run: RunningTaskRecord) -> Iterator[Sequence[tuple[str, str]]]:
        """Yield the messages that are prefetched behind a run, and keep the slot from starting them meanwhile."""
        with self._close_lock:
            if self.process is None:
                yield ()
                return
            with self.prefetched.locked():
                yield self.prefetched.read_last_messages(run.prefetched) if self.current_run() == run else ()

    def raise_soft_time_limit_in_task(self, number: int) -> None:
        """Raise SoftTimeLimitExceeded in this run."""
        self._soft_limited_run = number
        self.memory.request_termination(number, softly=True)
        self.send_signal(signal.SIGUSR1)

    def terminate_running_task(
        self, termination: TerminationRequest, number: int, timeout_s: float = _AFTER_REVOKE_S
    ) -> None:
        """Terminate a run by sending the signal `number`, followed by SIGKILL after `timeout_s`."""
        if self.order is not None and self.order.number == termination.number:
            return
        self.order = termination
        self.memory.request_termination(termination.number, softly=False)
        self._kill_at = time.monotonic() + timeout_s
        self.send_signal(number)

    def terminate_if_sent_external_sigterm(self) -> None:
        """Terminate a process that received an external SIGTERM. As with prefork, its task counts as crashed."""
        if self.memory.has_received_external_sigterm and self.order is None and not self._is_told_to_stop:
            if (run := self.current_run()) is not None:
                self.memory.request_termination(run.number, softly=False)
                self.send_signal(signal.SIGTERM)
            self.restart()

    def stop(self) -> None:
        """Tell the process to finish its task, requeue prefetched tasks and exit."""
        self.is_retiring = True
        self.restart()

    def restart(self) -> None:
        """Stop the process like `stop`, but let the pool start another one in this slot, with the same number."""
        if not self._is_told_to_stop:
            self._is_told_to_stop = True
            self.send_command("stop")

    def send_command(self, command: str, **arguments: Any) -> None:
        """Send a command to the process, if it is running."""
        self._send_over_pipe(0, command, arguments)

    def _send_over_pipe(self, number: int, command: str, arguments: dict[str, Any]) -> None:
        with self._send_lock, suppress(OSError):
            if self.line is not None:
                self.line.send((number, command, arguments))

    def request_task_list(self) -> int:
        """Ask the process for its active, reserved and scheduled tasks."""
        self._request_number += 1
        self._send_over_pipe(self._request_number, "tell", {})
        return self._request_number

    def receive_task_list(self, deadline: float) -> dict[str, Any] | None:
        """Return the reply to the latest `request_task_list`, or None if it does not arrive by `deadline`."""
        pipe = self.line
        try:
            while pipe is not None and pipe.poll(max(deadline - time.monotonic(), 0.0)):
                number, reply = pipe.recv()
                if number == self._request_number:
                    return reply
        except (EOFError, OSError):
            return None
        return None

    def receive_file_descriptors(self) -> None:
        """Receive the consumer lock and the broker socket, if the process has sent them."""
        while self.descriptors is not None:
            try:
                kind, received, _, _ = socket.recv_fds(self.descriptors, 16, 1)
            except OSError:  # nothing to receive, or the process has exited
                return
            if not received:
                return
            if kind == CONSUMER_LOCK:
                self._close_consumer_lock()
                self._consumer_lock = received[0]
            else:
                self._close_duplicated_broker_socket()
                self.wire = DuplicatedRabbitMQSocket(received[0])

    def _close_duplicated_broker_socket(self) -> None:
        connection, self.wire = self.wire, None
        if connection is not None:
            connection.close()

    def _close_consumer_lock(self) -> None:
        lock, self._consumer_lock = self._consumer_lock, None
        if lock is not None:
            os.close(lock)

    def current_run(self) -> RunningTaskRecord | None:
        """Return the running task, or None if the slot is idle or has no process."""
        return self.memory.current_run() if self.process is not None else None

    def close_pipes(self) -> None:
        """Close the parent's ends of the command pipe and the descriptor socket."""
        for end in (self.line, self.descriptors):
            if end is not None:
                end.close()
        self.line = self.descriptors = None

    def close_pipes_and_forget_process(self) -> None:
        """Close the pipes of a process that has exited, while no other thread is sending a command."""
        with self._send_lock:
            self.close_pipes()
        self.process = None

    def release_broker_resources(self) -> None:
        """Close the consumer lock and the duplicate socket, so that the broker can redeliver remaining messages.

        A newly forked slot must also call this for every other slot, because its inherited copies would keep them open.
        """
        self._close_consumer_lock()
        self._close_duplicated_broker_socket()

    def close(self) -> None:
        """Release all of the slot's resources."""
        self.close_pipes()
        self.release_broker_resources()
        with self._close_lock:
            self.copy.close()
            self.prefetched.close()
            self.memory.close()
