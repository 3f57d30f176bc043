"""Whether a process is still there."""

import os
import socket
import subprocess
import sys

import pytest

from celeriac.system.alive import lease_holder_may_be_alive, process_may_be_alive


def test_a_process_of_this_host_is_known_to_have_ended():
    host = socket.gethostname()
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ended.wait()
    assert process_may_be_alive(host, os.getpid())
    assert not process_may_be_alive(host, ended.pid)
    assert not process_may_be_alive(host, 0)
    assert not process_may_be_alive(host, 2**80)
    assert process_may_be_alive("another-host", ended.pid)


@pytest.mark.parametrize("holder", ["", "a host alone", f"{socket.gethostname()}:no number"])
def test_holder_without_a_process_id_is_presumed_alive(holder):
    assert lease_holder_may_be_alive(holder)
