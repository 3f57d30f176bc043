"""A signal stops a process whatever its main thread holds."""

import os
import signal
import threading

from celeriac.system.stopping import stop_on_signals


def test_signal_stops_the_process_even_while_its_lock_is_held() -> None:
    stopping, before = threading.Event(), signal.getsignal(signal.SIGTERM)
    with stop_on_signals(stopping.set):
        with stopping._cond:
            for _ in range(2):
                os.kill(os.getpid(), signal.SIGTERM)
            assert not stopping.is_set()
        assert stopping.wait(timeout=30)
    assert signal.getsignal(signal.SIGTERM) is before
