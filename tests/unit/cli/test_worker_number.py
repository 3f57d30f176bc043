"""Workers of one pool on one host have numbers of their own."""

import multiprocessing
import os
import signal

import pytest

from celeriac.cli.worker import take_replica_number


def hold(folder, wanted, pipe):
    pipe.send(take_replica_number(folder, "web", wanted))
    signal.pause()


@pytest.fixture
def worker(tmp_path):
    """Start a process that holds a number: gives the process and the number."""
    started = []

    def start(wanted=None):
        ours, theirs = multiprocessing.Pipe()
        process = multiprocessing.get_context("spawn").Process(
            target=hold, args=(tmp_path / "w", wanted, theirs)
        )
        process.start()
        started.append(process)
        assert ours.poll(60)
        return process, ours.recv()

    yield start
    for process in started:
        process.kill()
        process.join()


@pytest.mark.full
@pytest.mark.slow
def test_each_worker_takes_the_first_number_that_is_free(worker):
    first, number = worker()
    assert number == 1
    assert worker()[1] == 2
    assert worker(5)[1] == 5
    first.kill()
    first.join()
    assert [worker()[1], worker()[1]] == [1, 3]


@pytest.mark.slow
def test_explicit_number_is_used_even_if_taken(worker):
    worker()
    assert worker(1)[1] == 1


def test_each_host_counts_for_itself(worker, tmp_path, monkeypatch):
    worker()
    monkeypatch.setattr("socket.gethostname", lambda: "another")
    assert take_replica_number(tmp_path / "w", "web") == 1


def test_number_defaults_to_one_without_a_writable_directory(tmp_path):
    (tmp_path / "file").touch()
    assert take_replica_number(tmp_path / "file" / "workers", "web") == 1
    assert take_replica_number(tmp_path / "file" / "workers", "web", 3) == 3


def test_numbers_of_vanished_hosts_are_deleted(tmp_path):
    old, new = tmp_path / "web-1@old.number", tmp_path / "web-1@new.number"
    old.touch()
    new.touch()
    os.utime(old, (0, 0))
    take_replica_number(tmp_path, "web")
    assert (old.exists(), new.exists()) == (False, True)
