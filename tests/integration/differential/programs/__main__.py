"""Runs the programs whose names match a pattern on running workers, and prints each unexpected result or effect.

python -m programs PATTERN
"""

import multiprocessing
import os
import re
import signal
import sys
import traceback
from contextlib import suppress
from pprint import pformat

from django.core.management import call_command
from django.db import connections
from effects import notes

from programs.celery import app
from programs.differences import DIFFERENCES
from programs.table import PROGRAMS, AnyOrder, wait_for

#: Each sender is a process, which runs one program at a time.
SENDERS = 10
WITHIN_S = 90


class Overdue(BaseException):
    """A program has not ended. No handler of Celery's may catch this."""


def raise_overdue(*_):
    raise Overdue


def expectation_of(name):
    if "CELERIAC_PLAN" in os.environ and name in DIFFERENCES:
        return DIFFERENCES[name]
    return PROGRAMS[name]


def check_result(name):
    """Run a program, wait for as many effects as are expected, and return whether its result is right."""
    run, expected = PROGRAMS[name].run, expectation_of(name)
    signal.signal(signal.SIGALRM, raise_overdue)
    signal.alarm(WITHIN_S)
    try:
        returned = run(name) if run.__code__.co_argcount else run()
        with suppress(Overdue):
            wait_for(lambda: len(notes(name)) >= len(expected.effects))
    except Exception, Overdue:
        print(f"{name} raised:\n{traceback.format_exc(limit=-6, chain=False)}")
        return False
    finally:
        signal.alarm(0)
    return compare(f"{name} returned", returned, expected.returns)


def check_effects(name):
    noted, expected = notes(name), expectation_of(name).effects
    if isinstance(expected, AnyOrder):
        noted = sorted(noted, key=repr)
        expected = sorted(expected, key=repr)
    return compare(f"{name} had the effects", noted, expected)


def compare(subject, seen, expected):
    # Unlike `==`, the text tells 1 from True and from 1.0.
    is_equal = pformat(seen) == pformat(expected)
    if not is_equal:
        print(f"{subject} {seen!r}, instead of {expected!r}")
    return is_equal


def main(pattern):
    app.loader.import_default_modules()
    assert DIFFERENCES.keys() <= PROGRAMS.keys(), "a difference names no program"
    names = [name for name in PROGRAMS if re.search(pattern, name)]
    assert names, f"no program matches {pattern}"
    call_command("migrate", run_syncdb=True, verbosity=0)
    connections.close_all()
    with multiprocessing.get_context("fork").Pool(SENDERS) as senders:
        checks = senders.map(check_result, [name for name in names if not PROGRAMS[name].alone], chunksize=1)
        checks += [senders.apply(check_result, (name,)) for name in names if PROGRAMS[name].alone]
    # Effects are compared last, so that a task that should not have run has had time to run.
    checks += map(check_effects, names)
    print(f"{len(names)} programs have run")
    return 0 if all(checks) else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
