"""The table of programs, and the helpers with which a program observes its tasks."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field

from effects import is_open, open_gate


class AnyOrder(list):
    """Effects of tasks that run concurrently."""


@dataclass(frozen=True)
class Program:
    """One row of the table.

    Attributes:
        run: Runs in a sender. If it has a parameter, that is the subject under which its tasks note their effects.
        returns: What `run` returns.
        effects: Everything that is noted under its subject, until all programs have ended.
        alone: It affects a whole worker, so no other program runs meanwhile.
    """

    run: Callable
    returns: object = None
    effects: list = field(default_factory=list)
    alone: bool = False


PROGRAMS: dict[str, Program] = {}


def program(returns=None, *, name=None, **expected):
    """Add a function to the table."""

    def add(run):
        row = f"{run.__module__.rpartition('.')[2]}.{name or run.__name__}"
        assert row not in PROGRAMS, f"two programs are named {row}"
        PROGRAMS[row] = Program(run, returns, **expected)
        return run

    return add


def wait_for(condition):
    """Wait for a true value. The runner ends a program that waits for too long."""
    while not (answer := condition()):
        time.sleep(0.02)
    return answer


def ending(result):
    """Wait for a task, and return its state with its value or its exception."""
    # Polling could miss the end, because Celery can store RETRY after the retry has failed.
    value = result.get(propagate=False)
    return f"{result.state} {value!r}"


def ending_type(result):
    """Wait for a task, and return its state with the class of its exception, whose text may contain an id."""
    value = result.get(propagate=False)
    return f"{result.state} {type(value).__name__}"


def raised(function, *args, **kwargs):
    """Return the name of the exception that a function raises."""
    try:
        function(*args, **kwargs)
    except Exception as error:
        return type(error).__name__
    return None


def arrive(task, deadline):
    """Return whether a task is in time, and tell `sent_in_time` if it is."""
    if time.time() >= deadline:
        return False
    open_gate(task.request.id)
    return True


def sent_in_time(send):
    """Call `send(seconds, deadline)` with ever more time, until its task calls `arrive` before that deadline.

    A program with a short expiry or time limit thus has the same effects on a slow machine.
    """
    seconds = 1
    while True:
        deadline = time.time() + seconds
        result = send(seconds, deadline)
        while time.time() < deadline:
            if is_open(result.id):
                return result
            time.sleep(0.02)
        seconds *= 2
