"""Counter files are summed exactly once, whatever happened to the process that wrote them."""

import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from celeriac.observe.metrics.counts import (
    NAMES_MAX,
    OTHER,
    SUFFIX,
    TOTAL,
    CounterFileDirectory,
    MappedCounterFile,
    decode_counter_entries,
    encode_counter_entry,
    encode_counter_file,
)

DONE = ("done", "shop.add")
TOOK = ("took", "shop.add")
BOUNDS = (0.1, 1.0)


def in_child(act: Callable[[], object], *, then_kill: bool = False) -> int:
    """Run `act` in a forked child and give its process id, once it is dead."""
    pid = os.fork()
    if pid == 0:
        try:
            act()
        finally:
            os.kill(os.getpid(), signal.SIGKILL) if then_kill else os._exit(0)
    os.waitpid(pid, 0)
    return pid


@pytest.mark.slow
def test_counts_of_several_processes_are_summed(tmp_path: Path) -> None:
    def count() -> None:
        book = MappedCounterFile(tmp_path)
        for _ in range(10):
            book.increment(DONE)
            book.add_to_histogram(TOOK, 0.5, BOUNDS)

    for _ in range(3):
        in_child(count)
    sums = CounterFileDirectory(tmp_path).read_totals()
    assert sums[DONE] == (30.0,)
    assert sums[TOOK] == (0.0, 30.0, 0.0, 15.0)


def test_counts_of_a_killed_process_are_kept(tmp_path: Path) -> None:
    in_child(lambda: MappedCounterFile(tmp_path).increment(DONE, 7.0), then_kill=True)
    assert CounterFileDirectory(tmp_path).read_totals()[DONE] == (7.0,)


def test_file_of_a_dead_process_is_merged_once_and_deleted(tmp_path: Path) -> None:
    in_child(lambda: MappedCounterFile(tmp_path).increment(DONE))
    shelf = CounterFileDirectory(tmp_path)
    assert [shelf.read_totals()[DONE] for _ in range(3)] == [(1.0,)] * 3
    assert shelf.count_files() == 0


def test_file_of_a_live_process_is_kept(tmp_path: Path) -> None:
    book = MappedCounterFile(tmp_path)
    book.increment(DONE)
    shelf = CounterFileDirectory(tmp_path)
    assert shelf.read_totals()[DONE] == (1.0,)
    book.increment(DONE)
    assert shelf.read_totals()[DONE] == (2.0,)
    # Another process sees by the lock that it lives.
    in_child(
        lambda: (tmp_path / "seen").write_text(str(CounterFileDirectory(tmp_path).read_totals()[DONE][0]))
    )
    assert (tmp_path / "seen").read_text() == "2.0"
    assert shelf.count_files() == 1


def test_merge_interrupted_before_the_delete_is_not_counted_twice(tmp_path: Path) -> None:
    in_child(lambda: MappedCounterFile(tmp_path).increment(DONE, 5.0))
    (left,) = tmp_path.glob(f"*{SUFFIX}")
    content = left.read_bytes()
    shelf = CounterFileDirectory(tmp_path)
    shelf.read_totals()
    left.write_bytes(content)  # as if the deletion had not happened
    assert shelf.read_totals()[DONE] == (5.0,)
    assert not left.exists()
    assert shelf.read_totals()[DONE] == (5.0,)


def test_merge_interrupted_before_the_rename_is_repeated(tmp_path: Path) -> None:
    in_child(lambda: MappedCounterFile(tmp_path).increment(DONE, 5.0))
    (tmp_path / f"{TOTAL}.draft").write_bytes(b"half a tot")
    assert CounterFileDirectory(tmp_path).read_totals()[DONE] == (5.0,)
    assert not (tmp_path / f"{TOTAL}.draft").exists()


def test_counter_file_grows_with_its_keys(tmp_path: Path) -> None:
    book = MappedCounterFile(tmp_path)
    for number in range(400):
        book.add_to_histogram(("took", f"shop.task_{number}"), 0.05, BOUNDS)
    sums = CounterFileDirectory(tmp_path).read_totals()
    assert len(sums) == 400
    assert sums["took", "shop.task_399"] == (1.0, 0.0, 0.0, 0.05)


def test_names_beyond_the_bound_are_counted_as_other(tmp_path: Path) -> None:
    book = MappedCounterFile(tmp_path)
    for number in range(NAMES_MAX + 20):
        book.increment(("sent", f"name-{number}", "default"))
    sums = CounterFileDirectory(tmp_path).read_totals()
    assert len(sums) == NAMES_MAX + 1
    assert sums["sent", OTHER, "default"] == (20.0,)


@pytest.mark.parametrize("length", range(0, 200, 7))
def test_truncated_file_yields_only_complete_entries(length: int) -> None:
    content = encode_counter_file({DONE: (1.0,), TOOK: (1.0, 2.0, 3.0)})
    found = dict(decode_counter_entries(content[:length]))
    assert all(values in {(1.0,), (1.0, 2.0, 3.0)} for values in found.values())


def test_entry_round_trips() -> None:
    key = ("sent", 'a "name" with ünicode', "")
    assert dict(decode_counter_entries(encode_counter_file({key: (1.5,)}))) == {key: (1.5,)}
    assert len(encode_counter_entry(key, (1.5,))) % 8 == 0


def test_empty_folder_has_no_counts(tmp_path: Path) -> None:
    assert CounterFileDirectory(tmp_path / "not there").read_totals() == {}


def test_files_of_ended_processes_are_merged_without_a_scrape(tmp_path):
    folder = CounterFileDirectory(tmp_path)
    lasting = folder.create_file()
    for _ in range(100):
        file = folder.create_file()
        file.increment(("sent",))
        file.close()
        lasting.increment(("sent",))
        assert folder.count_files() <= 16
    assert folder.read_totals() == {("sent",): (200.0,)}
    lasting.close()
