"""What is kept on disk is for its owner, or for the group that was given the folder."""

import os
import sqlite3
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from celeriac.system import private_files


def _mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@pytest.fixture(autouse=True, params=[0o000, 0o022, 0o077])
def umask(request: pytest.FixtureRequest) -> object:
    before = os.umask(request.param)
    yield
    os.umask(before)


def test_created_files_are_private_to_their_owner(tmp_path: Path) -> None:
    folder = tmp_path / ".celeriac" / "a" / "b"
    private_files.make_private_folder(folder)
    private_files.replace_file_atomically(folder / "state.json", b"{}")
    os.close(private_files.open_private_file(folder / "lock", os.O_RDWR))
    made = [folder.parent.parent, folder.parent, folder]
    assert [_mode(each) for each in made] == [0o700] * 3
    assert {_mode(each) for each in folder.iterdir()} == {0o600}


@pytest.mark.parametrize("before", [0o755, 0o775, 0o777])
def test_a_state_folder_that_was_open_to_all_is_closed(tmp_path: Path, before: int) -> None:
    state = tmp_path / ".celeriac"
    state.mkdir()
    state.chmod(before)
    private_files.make_private_folder(state / "pulses")
    assert _mode(state) == 0o700


@pytest.mark.parametrize("shared", [0o770, 0o2770])
def test_group_shared_folder_stays_shared(tmp_path: Path, shared: int) -> None:
    state = tmp_path / ".celeriac"
    state.mkdir()
    state.chmod(shared)
    private_files.make_private_folder(state / "pulses")
    private_files.make_private_file(state / "pulses" / "one")
    assert _mode(state) == shared
    assert _mode(state / "pulses") & 0o777 == 0o770
    assert _mode(state / "pulses" / "one") == 0o660


def test_folder_created_by_others_is_not_modified(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    private_files.make_private_folder(tmp_path / "var" / "shop")
    private_files.make_private_file(tmp_path / "results.db")
    assert (_mode(tmp_path), _mode(tmp_path / "var")) == (0o755, 0o700)
    assert _mode(tmp_path / "results.db") == 0o600


def test_a_database_is_not_opened_again_and_keeps_its_locks(tmp_path: Path) -> None:
    path = tmp_path / "shop.db"
    private_files.make_private_file(path)
    held = sqlite3.connect(path, isolation_level=None)
    held.execute("CREATE TABLE t (x)")
    held.execute("BEGIN EXCLUSIVE")
    private_files.make_private_file(path)
    look = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('SELECT * FROM t')"
    assert (
        subprocess.run([sys.executable, "-c", look, path], check=False, capture_output=True).returncode == 1
    )
