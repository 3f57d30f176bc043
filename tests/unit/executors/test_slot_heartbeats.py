"""The parent sends the RabbitMQ heartbeats of a busy slot."""

from __future__ import annotations

import socket
import time
from contextlib import closing

import pytest

from celeriac.executors.processes.dead_slot_messages import DuplicatedRabbitMQSocket
from celeriac.executors.processes.slot import SlotProcessHandle

HEARTBEAT = b"\x08\x00\x00\x00\x00\x00\x00\xce"


@pytest.fixture
def connection():
    """Return a slot whose task has just started, and the server's end of its connection."""
    near, server = socket.socketpair()
    with server, closing(SlotProcessHandle(1, [])) as slot:
        slot.process, slot.wire = object(), DuplicatedRabbitMQSocket(near.detach())
        slot.memory.record_task_start("id", "name", "1", 0.0, 0.0, 0)
        yield slot, server


def test_heartbeats_are_sent_only_during_a_slow_task(connection):
    slot, server = connection
    started_at = slot.current_run().since
    for elapsed_s in (0.0, 1.0, 1.1, 2.0):
        slot.send_heartbeat_if_task_is_slow(started_at + elapsed_s)
    slot.memory.record_task_end()
    slot.send_heartbeat_if_task_is_slow(started_at + 3.0)
    assert server.recv(100) == HEARTBEAT * 2


def test_full_or_closed_connection_neither_blocks_nor_raises(connection):
    slot, server = connection
    now = time.monotonic()
    # This is more than the socket's buffer holds.
    for elapsed_s in range(1, 10_000):
        slot.send_heartbeat_if_task_is_slow(now + elapsed_s)
    assert server.recv(len(HEARTBEAT)) == HEARTBEAT
    server.close()
    slot.send_heartbeat_if_task_is_slow(now + 10_000)
