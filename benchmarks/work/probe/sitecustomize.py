"""Makes each measured process report its count when it receives a signal. Python imports this at start-up."""

import itertools
import os
import signal
import sys
import threading

_calls = itertools.count()
_COUNTS_CALLS = os.environ["BENCH_COUNT"] == "calls"


def _count_call(*_: object) -> None:
    next(_calls)


def _report(*_: object) -> None:
    if _COUNTS_CALLS:
        # The main thread starts counting only now, because that would slow its imports.
        sys.settrace(_count_call)
    os.ctermid()  # callgrind writes its count when this otherwise unused function is called.
    file = os.open(f"calls.{os.getpid()}", os.O_WRONLY | os.O_CREAT)
    os.write(file, b"%d" % next(_calls))
    os.close(file)


signal.signal(signal.SIGVTALRM, _report)
if _COUNTS_CALLS:
    threading.settrace(_count_call)
