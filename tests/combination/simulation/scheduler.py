"""Simulated processes, threads and time.

`install` turns every thread into a greenlet. Only one runs at a time, until it sleeps or waits, and the clock jumps
ahead when all of them are waiting. Celeriac's background loops therefore run unmodified, and a lease of 30 seconds
expires in a few milliseconds.
"""

import _threading_local
import heapq
import itertools
import os
import queue
import random
import select
import socket
import stat
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable
from typing import Any

import time_machine
from greenlet import getcurrent, greenlet

#: Far in the future, so that Redis never expires a key by its own clock.
EPOCH = 4_000_000_000.0
_UPTIME_S = 1000.0
#: A timeout always moves the clock, so that a loop that polls for a deadline reaches it.
_SHORTEST_WAIT_S = 0.0001
#: An event loop that turns this often without sleeping is wasting a core.
_MOST_SPINS = 2000

_real_poll = select.poll


class Process:
    """A group of threads that share module-level state and die together."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_alive = True
        self.locks: dict[Lock, None] = {}
        #: What the operating system would do at the process's death, such as rolling back its transactions.
        self.cleanups: list[Callable[[], object]] = []
        self.state = [variable.create() for variable in SCHEDULER.variables]


class ProcessVariable:
    """Module-level state of which every simulated process has its own copy."""

    def __init__(
        self, get: Callable[[], Any], put: Callable[[Any], object], create: Callable[[], Any]
    ) -> None:
        self.get, self.put, self.create = get, put, create


class Fiber(greenlet):
    """The greenlet behind one thread. `ticket` identifies its current wait."""

    process: Process
    name: str
    ticket = 0


class Scheduler:
    def __init__(self) -> None:
        self.now = 0.0
        self.variables: list[ProcessVariable] = []
        self.errors: list[str] = []
        #: Whether the server has always sent everything that it is going to, so that no socket needs a real wait.
        self.are_sockets_settled = False
        self._hub = getcurrent()
        self._process: Process | None = None
        self._runnable: deque[tuple[Fiber, int]] = deque()
        self._timers: list[tuple[float, int, Fiber, int]] = []
        self._pollers: dict[Fiber, Any] = {}
        self._sequence = itertools.count()
        # Collecting a suspended greenlet would run its `finally` blocks, which a killed process does not do.
        self._fibers: list[Fiber] = []
        self._wall_clock: Any = None

    @property
    def process(self) -> Process:
        assert self._process is not None
        return self._process

    def spawn(self, process: Process, name: str, target: Callable[[], object]) -> Fiber:
        def run() -> None:
            try:
                target()
            except Exception:
                self.errors.append(
                    f"error: thread {name} of {process.name} died:\n{traceback.format_exc(-6)}"
                )

        fiber = Fiber(run, parent=self._hub)
        fiber.process, fiber.name = process, name
        self._fibers.append(fiber)
        self.wake(fiber)
        return fiber

    def wake(self, fiber: Fiber) -> None:
        self._runnable.append((fiber, fiber.ticket))

    def wait(self, timeout_s: float | None, poller: Any = None) -> None:
        """Suspend the calling thread until it is woken, the timeout passes or `poller` has an event."""
        fiber = getcurrent()
        if timeout_s is not None:
            due = self.now + max(timeout_s, _SHORTEST_WAIT_S)
            heapq.heappush(self._timers, (due, next(self._sequence), fiber, fiber.ticket))
        if poller is not None:
            self._pollers[fiber] = poller
        self._hub.switch()

    def settle(self) -> None:
        """Let the other threads run until each waits for an event or a later time. Only yields move the clock."""
        for _ in range(_MOST_SPINS):
            self.wait(0)
            soon = self.now + _SHORTEST_WAIT_S
            has_yielded = any(
                due <= soon and fiber.ticket == ticket for due, _, fiber, ticket in self._timers
            )
            if not (self._runnable or has_yielded):
                return
        raise AssertionError("busy loop: a thread never waits.")

    def advance(self, duration_s: float) -> None:
        """Move the clock forward, run everything that becomes due in order, and then `settle`."""
        sleep(duration_s)
        self.settle()

    def kill(self, process: Process) -> None:
        """Stop a process as SIGKILL does. If the caller belongs to it, this never returns."""
        process.is_alive = False
        for cleanup in process.cleanups:
            cleanup()
        for lock in list(process.locks):
            lock.release()
        if process is self._process:
            self.wait(None)

    def run(self, main: Callable[[], object]) -> None:
        """Run all threads until `main` returns or there is an error."""
        first = self.spawn(Process("test"), "main", main)
        while not (first.dead or self.errors):
            fiber, ticket = self._runnable.popleft() if self._runnable else self._wait_for_event()
            if fiber.ticket == ticket and fiber.process.is_alive:
                fiber.ticket += 1
                self._pollers.pop(fiber, None)
                self._enter(fiber.process)
                fiber.switch()

    def _wait_for_event(self) -> tuple[Fiber, int]:
        for fiber, poller in self._pollers.items():
            if fiber.process.is_alive and poller.poll(0):
                return fiber, fiber.ticket
        assert self._timers, "deadlock: every thread is waiting without a timeout."
        due, _, fiber, ticket = heapq.heappop(self._timers)
        if due > self.now and fiber.ticket == ticket:
            self.now = due
            self._wall_clock.move_to(EPOCH + due)
        return fiber, ticket

    def _enter(self, process: Process) -> None:
        if process is self._process:
            return
        if self._process is not None:
            self._process.state = [variable.get() for variable in self.variables]
        for variable, value in zip(self.variables, process.state, strict=True):
            variable.put(value)
        self._process = process


SCHEDULER = Scheduler()


class Lock:
    """Replaces `threading.Lock`, on which the standard library builds its other primitives."""

    def __init__(self) -> None:
        self._is_locked = False
        self._owner: Process | None = None
        self._waiters: list[Fiber] = []

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        deadline = None if timeout < 0 else SCHEDULER.now + timeout
        while self._is_locked:
            if not blocking or (deadline is not None and SCHEDULER.now >= deadline):
                return False
            self._waiters.append(getcurrent())
            SCHEDULER.wait(None if deadline is None else deadline - SCHEDULER.now)
            self._waiters.remove(getcurrent())
        self._is_locked, self._owner = True, SCHEDULER._process
        if self._owner is not None:
            self._owner.locks[self] = None
        return True

    def release(self) -> None:
        if not self._is_locked:
            raise RuntimeError("release unlocked lock")
        self._is_locked = False
        if self._owner is not None:
            self._owner.locks.pop(self, None)
        for waiter in self._waiters:
            SCHEDULER.wake(waiter)

    def locked(self) -> bool:
        return self._is_locked

    def _at_fork_reinit(self) -> None:
        self._is_locked = False

    __enter__ = acquire

    def __exit__(self, *_: object) -> None:
        self.release()


class Poll:
    """Replaces `select.poll`. Pipes wait in simulated time. TCP sockets really wait, unless they are settled."""

    def __init__(self) -> None:
        self._poller = _real_poll()
        self._has_socket = False
        self._spins = 0
        self.modify, self.unregister = self._poller.modify, self._poller.unregister

    def register(self, source: Any, *events: int) -> None:
        descriptor = source if isinstance(source, int) else source.fileno()
        if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            with socket.socket(fileno=os.dup(descriptor)) as duplicate:
                self._has_socket |= duplicate.family != socket.AF_UNIX
        self._poller.register(source, *events)

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        if self._has_socket and (timeout_ms == 0 or not SCHEDULER.are_sockets_settled):
            return self._poller.poll(timeout_ms)
        if self._poller.poll(0):
            SCHEDULER.wait(0)
            self._spins += 1
            if self._spins > _MOST_SPINS:
                SCHEDULER.errors.append(f"busy loop: the event loop of {SCHEDULER.process.name} is spinning.")
        else:
            self._spins = 0
            is_unbounded = timeout_ms is None or timeout_ms < 0
            SCHEDULER.wait(None if is_unbounded else timeout_ms / 1000, self._poller)
        return self._poller.poll(0)


def monotonic() -> float:
    return _UPTIME_S + SCHEDULER.now


def sleep(duration_s: float) -> None:
    deadline = SCHEDULER.now + duration_s
    SCHEDULER.wait(duration_s)
    while SCHEDULER.now < deadline:
        SCHEDULER.wait(deadline - SCHEDULER.now)


def start_thread(thread: Any, process: Process | None = None) -> None:
    thread.has_ended = threading.Event()

    def run() -> None:
        threading._active[thread.ident] = thread
        try:
            thread.run()
        finally:
            thread.has_ended.set()

    thread._ident = id(SCHEDULER.spawn(process or SCHEDULER.process, thread.name, run))
    thread._started.set()


def install() -> None:
    """Replace threads and clocks in this interpreter. Call this before importing Celery or Celeriac."""
    main_thread = threading.main_thread()
    threading.get_ident = lambda: id(getcurrent())
    main_thread._ident = threading.get_ident()
    # After a fork, Python would compare that id with the real thread's.
    main_thread._after_fork = lambda new_ident=None: None
    threading._active[main_thread.ident] = main_thread
    threading.Lock = threading._allocate_lock = Lock
    threading.RLock = _threading_local.RLock = threading._PyRLock
    threading.local = _threading_local.local
    threading.Thread.start = start_thread
    threading.Thread.join = lambda thread, timeout=None: thread.has_ended.wait(timeout)
    threading.Thread.is_alive = lambda thread: hasattr(thread, "has_ended") and not thread.has_ended.is_set()
    queue.SimpleQueue = queue._PySimpleQueue
    time.monotonic = threading._time = queue.time = monotonic
    time.sleep = sleep
    select.poll = Poll
    vars(select).pop("epoll", None)
    SCHEDULER._wall_clock = time_machine.travel(EPOCH, tick=False).start()


def seed_randomness(seed: int) -> None:
    """Make task ids, tokens and jitter repeatable."""
    random.seed(seed)
    os.urandom = random._urandom = random.Random(f"urandom {seed}").randbytes
