"""Stopping on SIGTERM before a program has installed its own handler.

Linux discards a signal for the first process of a container unless that process handles it. See pid_namespaces(7).
"""

import os
import signal


def exit_on_sigterm(code: int) -> None:
    """Exit immediately with this code on SIGTERM, until another handler is installed."""
    pid = os.getpid()

    def exit_now(number: int, _frame: object) -> None:
        if os.getpid() != pid:
            # A forked child inherits the handler, but must end as it would have without it.
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        # The application could catch SystemExit while it is being imported.
        os._exit(code)

    signal.signal(signal.SIGTERM, exit_now)
