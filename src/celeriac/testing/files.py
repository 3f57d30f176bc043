"""Makes a test's SQLite files cheap. Creating and closing them would otherwise sync the disk a dozen times."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

#: The content of each kind of file before its first use, by the file's name.
_empty_files: dict[str, bytes] = {}


@contextmanager
def disposable_database(path: Path, create: Callable[[], object]) -> Iterator[None]:
    """Provide an SQLite file for the block.

    Args:
        create: Has the file's store create it. It is called once, and later tests get a copy.
    """
    is_new = not path.exists()
    if is_new and path.name in _empty_files:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(_empty_files[path.name])
    else:
        create()
    # The connections that begin the write-ahead log and that end it would sync. This one does both.
    with closing(sqlite3.connect(path, isolation_level=None, check_same_thread=False)) as connection:
        connection.execute("PRAGMA synchronous = OFF")
        if is_new and path.name not in _empty_files:
            _empty_files[path.name] = connection.serialize()
        [version] = connection.execute("PRAGMA user_version").fetchone()
        connection.execute(f"PRAGMA user_version = {version}")
        yield
