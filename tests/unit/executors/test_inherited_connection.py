"""Settling in a dead slot's name on RabbitMQ, against the other end of a socket."""

import socket
import threading

import pytest

from celeriac.executors.processes.dead_slot_messages import DuplicatedRabbitMQSocket

CLOSE_OK = bytes.fromhex("01 0001 00000004 0014 0029 ce")


def test_an_ack_waits_until_the_channel_is_closed():
    ours, theirs = socket.socketpair()
    acked = threading.Event()

    def ack():
        DuplicatedRabbitMQSocket(ours.detach()).channel(1).basic_ack(7)
        acked.set()

    threading.Thread(target=ack, daemon=True).start()
    asked = theirs.recv(4096)
    assert asked.startswith(bytes.fromhex("01 0001 0000000d 003c 0050 0000000000000007 00 ce"))
    # What was for the dead process comes first, and the answer in two parts.
    theirs.sendall(b"the end of a message\xce" + CLOSE_OK[:5])
    assert not acked.wait(0.05)
    theirs.sendall(CLOSE_OK[5:])
    assert acked.wait(60)


def test_undelivered_ack_raises():
    ours, theirs = socket.socketpair()
    theirs.close()
    with pytest.raises(OSError):
        DuplicatedRabbitMQSocket(ours.detach()).channel(1).basic_ack(7)
