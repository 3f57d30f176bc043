"""Leaving the tutorial, also where Python drops what the signal has raised."""

import os
import signal
import subprocess
from collections.abc import Iterator

import pytest

from celeriac.onboarding.tutorial.processes import (
    TutorialProcessGroup,
    exit_if_signalled,
    install_exit_signal_handlers,
)

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@pytest.fixture(autouse=True)
def door() -> Iterator[None]:
    before = {number: signal.getsignal(number) for number in SIGNALS}
    install_exit_signal_handlers()
    yield
    install_exit_signal_handlers()
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(
    ("number", "kind"),
    [(signal.SIGINT, KeyboardInterrupt), (signal.SIGTERM, SystemExit), (signal.SIGHUP, SystemExit)],
)
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_signal_inside_a_destructor_exits_at_the_next_wait(number: int, kind: type[BaseException]) -> None:
    class Closing:
        def __del__(self) -> None:
            os.kill(os.getpid(), number)

    exit_if_signalled()
    closing = Closing()
    del closing
    with pytest.raises(kind) as raised:
        exit_if_signalled()
    if kind is SystemExit:
        assert raised.value.code == 128 + number


def test_signal_exits_immediately() -> None:
    with pytest.raises(KeyboardInterrupt):
        os.kill(os.getpid(), signal.SIGINT)


def test_process_that_is_starting_during_a_signal_is_stopped(tmp_path, monkeypatch) -> None:
    started = []
    start = subprocess.Popen

    def start_and_signal(_argv, **options):
        started.append(start(["sleep", "60"], **options))
        os.kill(os.getpid(), signal.SIGTERM)
        return started[0]

    monkeypatch.setattr(subprocess, "Popen", start_and_signal)
    processes = TutorialProcessGroup(tmp_path, os.environ, tmp_path)
    with pytest.raises(SystemExit):
        processes.start("web-1", ["celeriac", "worker"])
    processes.stop_all()
    assert started[0].returncode == -signal.SIGTERM
