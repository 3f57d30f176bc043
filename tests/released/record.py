"""Record the names and the stored data of the current commit, as fixtures for all later versions.

    PYTHONPATH=tests .venv/bin/python -m released.record [VERSION]

First add any new kind of stored data to shop/fill.py.
"""

import argparse
import json
import shutil
import socket
import sqlite3
import subprocess
import sys
import tarfile
import tempfile
from contextlib import closing
from pathlib import Path

from redis import Redis

from released.python_names import read_python_names
from released.releases import FIXTURES, INDEX, REPOSITORY
from released.stored_data import (
    KEYS,
    POSTGRES,
    POSTGRES_DUMP,
    REDIS,
    SHOP,
    count_messages,
    output_of,
    query,
    running_servers,
)
from released.surface import read_surface
from servers.postgres_server import find_program
from support.project import Project

#: The stores of each archive, as keys of `[celeriac]`.
LAYOUTS = {
    "sqlite": {"broker": "sqlite:///.celeriac/broker.db"},
    "redis": {"broker": f"{REDIS}/0", "results": f"{REDIS}/1"},
    "postgres": {"broker": POSTGRES},
    "redis-postgres": {"broker": f"{REDIS}/0", "state": POSTGRES, "results": POSTGRES},
}
_ARCHIVED = (
    "celeriac.toml",
    "shop_tasks.py",
    "expected.json",
    "dump.rdb",
    POSTGRES_DUMP,
    "**/*.db",
    "payloads/*/*",
)
_PAUSED = ("task:shop_tasks.paused", "task:shop_tasks.sleeper", "key:suspended")
_TIMEOUT_S = 600


def write_archive(layout: str, folder: Path, archive: Path) -> None:
    """Run the shop in a new `folder`, and pack what it has stored."""
    plan = _plan_with(LAYOUTS[layout])
    shutil.copytree(SHOP, folder)
    (folder / "payloads").mkdir()
    shop = Project(folder, plan=plan, environ={"LOGNAME": "operator", **KEYS})
    with running_servers(folder) as urls, closing(shop):
        _fill(shop)
        if REDIS in urls:
            with Redis.from_url(urls[REDIS]) as client:
                client.config_set("rdbcompression", "no")  # Its text can then be searched.
                client.save()
        if POSTGRES in urls:
            output_of(
                shop.run(find_program("pg_dump"), "--no-owner", "--file", POSTGRES_DUMP, urls[POSTGRES])
            )
    shop.write("celeriac.toml", plan)
    for path in folder.rglob("*.db"):
        _compact(path)
    _pack(folder, archive)


def _plan_with(stores: dict[str, str]) -> str:
    outbox = POSTGRES if POSTGRES in stores.values() else "sqlite:///shop.db"
    lines = ["[celeriac]", 'name = "released"', 'imports = ["shop_tasks"]', 'keep_outcomes = "36500d"']
    lines += [f'{key} = "{url}"' for key, url in stores.items()]
    lines += ["[sending.outbox]", f'database = "{outbox}"', (SHOP / "plan.toml").read_text()]
    return "\n".join(lines)


def _fill(shop: Project) -> None:
    def run(*command: str) -> None:
        output_of(shop.run(*command, within=_TIMEOUT_S))

    expected = {"pending": {}, "in order": [], "release": [["resume", *_PAUSED, "queue:stopped"]]}
    path = shop.write("expected.json", json.dumps(expected))
    run("celeriac", "up", "--", "python", "fill.py", "running")
    run("celeriac", "schedule", "skip", "leap-day")
    run("celeriac", "pause", *_PAUSED)
    run("celeriac", "pause", "queue:stopped", "--until", "36000d")
    run("celeriac", "limits", "carrier", "--concurrency", "2")
    run("celeriac", "limits", "tenants", "--key", "ann", "--concurrency", "1")
    run("celeriac", "up", "--", "python", "fill.py", "paused")
    run("python", "fill.py", "stopped")
    expected = json.loads(path.read_text())
    expected.update(limits={"carrier": 2}, audit=query(shop, "audit"), messages=count_messages(shop))
    path.write_text(json.dumps(expected, indent=1))


def _compact(path: Path) -> None:
    """Merge a SQLite database's log into its file, and remove the id of this machine's boot."""
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        if database.execute("PRAGMA table_info(celeriac_boots)").fetchall():
            database.execute("UPDATE celeriac_boots SET boot = 'recorded'")
        database.execute("VACUUM")


def _pack(folder: Path, archive: Path) -> None:
    paths = sorted(path for pattern in _ARCHIVED for path in folder.glob(pattern))
    with tarfile.open(archive, "w:gz") as files:
        for path in paths:
            _require_anonymous(path, folder)
            # Unlike `add`, this stores no owner.
            member = tarfile.TarInfo(path.relative_to(folder).as_posix())
            member.size = path.stat().st_size
            with path.open("rb") as content:
                files.addfile(member, content)


def _require_anonymous(path: Path, folder: Path) -> None:
    content = path.read_bytes()
    for text in (str(folder), str(REPOSITORY), f"{sys.base_prefix}/lib", f"@{socket.gethostname()}"):
        # PostgreSQL dumps binary columns in hexadecimal.
        if text.encode() in content or text.encode().hex().encode() in content:
            sys.exit(f"{path.name} would publish {text}. Hide it in shop/sitecustomize.py.")


def _git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=REPOSITORY, text=True).strip()


def main() -> None:
    parser = argparse.ArgumentParser(description="Record the current commit's names and stored data.")
    parser.add_argument(
        "version", nargs="?", default="", help="such as 0.5.0; omit it for a build between versions"
    )
    version = parser.parse_args().version
    commit = _git("rev-parse", "--short=8", "HEAD")
    if _git("status", "--porcelain", "src"):
        parser.error("src has uncommitted changes. Commit them first.")
    if (FIXTURES / commit).exists():
        parser.error(f"{commit} is already recorded.")
    with tempfile.TemporaryDirectory() as directory:
        scratch = Path(directory)
        recorded = scratch / commit
        recorded.mkdir()
        for name, content in {
            "public.json": read_python_names(scratch),
            "surface.json": read_surface(),
        }.items():
            (recorded / name).write_text(json.dumps(content, indent=0, sort_keys=True) + "\n")
        for layout in LAYOUTS:
            print(f"Recording {layout}.", flush=True)
            write_archive(layout, scratch / layout, recorded / f"{layout}.tar.gz")
        shutil.copytree(recorded, FIXTURES / commit)
    with INDEX.open("a") as index:
        print(f"{commit} {version}".strip(), file=index)


if __name__ == "__main__":
    main()
