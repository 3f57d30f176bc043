"""Database backup and restore. Each backup has a checksum file."""

import hashlib
import logging
import os
import sqlite3
import subprocess
import uuid
from contextlib import closing
from pathlib import Path

from django.conf import settings
from django.db import connection
from django.utils import timezone

logger = logging.getLogger(__name__)
KEEP = 7
_DUMP, _COPY, _SUM = ".pgdump", ".sqlite3", ".sha256"


class BrokenBackup(Exception):
    """A backup that cannot be restored."""


def back_up() -> str:
    """Write a consistent snapshot of the live database and return its file name.

    Only the newest seven backups are retained.

    Raises:
        BrokenBackup: If the dump or the integrity check fails.
        OSError: If a program is missing or the disk is full.
    """
    folder = settings.BACKUPS_DIR
    folder.mkdir(parents=True, exist_ok=True)
    is_sqlite = connection.vendor == "sqlite"
    name = f"portfolio-{timezone.now():%Y%m%dT%H%M%S%f}{_COPY if is_sqlite else _DUMP}"
    draft = folder / f".{uuid.uuid4().hex}"
    try:
        (_copy_sqlite if is_sqlite else _dump_postgres)(draft)
        (folder / f"{name}{_SUM}").write_text(f"{_checksum(draft)}  {name}\n")  # sha256sum format
        draft.replace(folder / name)
    finally:
        draft.unlink(missing_ok=True)
    for old in kept()[:-KEEP]:
        old.unlink(missing_ok=True)
        old.with_name(f"{old.name}{_SUM}").unlink(missing_ok=True)
    logger.info("the database is backed up", extra={"file": name})
    return name


def kept() -> list[Path]:
    """List the backups, oldest first."""
    return sorted(path for path in settings.BACKUPS_DIR.glob("portfolio-*") if path.suffix != _SUM)


def restore(backup: Path) -> None:
    """Restore the database from a backup. Stop the site and its workers first.

    Raises:
        BrokenBackup: If the file is damaged or is for another kind of database.
    """
    wanted = _COPY if connection.vendor == "sqlite" else _DUMP
    if backup.suffix != wanted:
        raise BrokenBackup(
            f"{backup.name} is not a {connection.display_name} backup, whose name ends with {wanted}"
        )
    _check(backup)
    if connection.vendor == "sqlite":
        connection.close()
        site = connection.settings_dict["NAME"]
        with closing(sqlite3.connect(backup)) as source, closing(sqlite3.connect(site)) as target:
            source.backup(target)
    else:
        _postgres(
            "pg_restore",
            "--clean",
            "--if-exists",
            "--no-owner",
            "--single-transaction",
            str(backup),
            into="--dbname",
        )


def _copy_sqlite(draft: Path) -> None:
    # Use a separate connection, so that the backup contains only committed data.
    with (
        closing(sqlite3.connect(connection.settings_dict["NAME"])) as source,
        closing(sqlite3.connect(draft)) as target,
    ):
        source.backup(target)
        target.execute("PRAGMA journal_mode=DELETE")  # a single file, with no write-ahead log
        _check_sqlite(target)


def _check_sqlite(database: sqlite3.Connection) -> None:
    found = database.execute("PRAGMA integrity_check").fetchone()[0]
    if found != "ok":
        raise BrokenBackup(f"the database is damaged: {found}")


def _check(backup: Path) -> None:
    beside = backup.with_name(f"{backup.name}{_SUM}")
    if not beside.is_file():
        raise BrokenBackup(f"{beside.name} is missing, so {backup.name} cannot be verified")
    if beside.read_text().split()[:1] != [_checksum(backup)]:
        raise BrokenBackup(f"{backup.name} is damaged: its checksum does not match")


def _checksum(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _dump_postgres(draft: Path) -> None:
    _postgres("pg_dump", "--format=custom", f"--file={draft}", into="--dbname")


def _postgres(program: str, *arguments: str, into: str) -> None:
    database = connection.settings_dict
    where = {
        "PGHOST": database["HOST"],
        "PGPORT": str(database["PORT"]),
        "PGUSER": database["USER"],
        "PGPASSWORD": database["PASSWORD"],  # other users could read it on the command line
    }
    _run(
        [program, f"{into}={database['NAME']}", *arguments],
        {name: said for name, said in where.items() if said},
    )


def _run(command: list[str], environ: dict[str, str]) -> None:
    done = subprocess.run(command, env={**os.environ, **environ}, capture_output=True, text=True, check=False)
    if done.returncode:
        raise BrokenBackup(f"{command[0]} failed: {done.stderr.strip()[-500:]}")
