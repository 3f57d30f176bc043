"""Load 336,776 real flights with two worker pools, kill a worker, then fix and replay the failed tasks.

    python examples/first-run/run.py                 all flights
    python examples/first-run/run.py --rows 6000     a smaller sample

The exit code is 0 only if every source row was loaded exactly once.
"""

import argparse
import os
import shlex
import signal
import sys
import time
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import psutil
from celery import Celery, chain, chord
from celery.result import AsyncResult
from flights import store, tasks
from flights.source import Chunk, cut, flight_lines
from project import HERE, Deadline, DemoTimeout, Project
from screen import Screen

from celeriac import create_app

TIMEOUT_S = 300.0
KILL_AFTER = 0.1  # fraction of the rows; early enough that work remains even on a busy machine
SLICE_BEGINS_AFTER = 120_000  # rows; chosen so that even a small sample contains a malformed row
REPAIRS = '{"tailnum": {"D942DN": "NA"}}'


class Source(NamedTuple):
    """The part of the source file to load, and the total distance of its flights."""

    skip: int
    rows: int
    miles: int


def main() -> int:
    options = read_options()
    screen = Screen()
    project = Project(options.work)
    signal.signal(signal.SIGTERM, stop)
    project.make()
    os.chdir(project.folder)
    try:
        return Demo(screen, project, options.rows).run()
    except DemoTimeout as late:
        explain(screen, project, late)
        return 1
    except KeyboardInterrupt:
        screen.alarm("Interrupted. Stopping the workers.")
        return 130
    finally:
        project.stop()


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rows", type=int, metavar="N", help="load only N rows")
    parser.add_argument(
        "--work", type=Path, default=HERE / "work", metavar="FOLDER", help="project directory to recreate"
    )
    options = parser.parse_args()
    if options.rows is not None and not 1000 <= options.rows <= 200_000:
        parser.error("--rows must be between 1000 and 200000; omit it to load all 336,776 rows")
    return options


def stop(number: int, frame: FrameType | None) -> None:
    """Raise SystemExit, so that `main` stops the workers."""
    sys.exit(128 + number)


def explain(screen: Screen, project: Project, late: DemoTimeout) -> None:
    """Print what timed out, the system's status and the end of the log."""
    screen.alarm(str(late))
    for command in (("status",), ("dead", "list")):
        screen.command("celeriac " + " ".join(command), project.celeriac(*command))
    log = project.log.read_text(errors="replace").splitlines()[-15:]
    screen.command(f"tail {project.log}", "\n".join(log))
    screen.end(False)


class Demo:
    """One run of the demo."""

    def __init__(self, screen: Screen, project: Project, rows: int | None) -> None:
        self.screen = screen
        self.project = project
        self.deadline = Deadline(TIMEOUT_S)
        self.wanted_rows = rows
        self.victim_pid = 0
        self.rows_at_kill = 0
        self.busy_s = 0.0
        self.task_count = 0

    def run(self) -> int:
        source = self.read_source()
        chunks = self.cut(source)
        self.start()
        body = self.send(chunks)
        self.watch_and_kill(body, source.rows)
        letters = self.show_letters(chunks)
        self.repair(letters)
        self.finish(body)
        passed = self.verify(source, len(letters))
        self.show_console_command()
        return 0 if passed else 1

    def read_source(self) -> Source:
        self.screen.step("Read the source: US government data on flights from New York in 2013")
        skip = 0 if self.wanted_rows is None else SLICE_BEGINS_AFTER
        rows = miles = 0
        for line in flight_lines(skip, self.wanted_rows):
            rows += 1
            miles += int(line.split(",")[15])
        self.screen.say(f"The file has {rows:,} rows, with a total of {miles:,} miles.")
        return Source(skip, rows, miles)

    def cut(self, source: Source) -> list[Chunk]:
        # A sample uses smaller chunks, so that work remains when the worker is killed.
        chunk_rows = 1000 if self.wanted_rows is None else max(50, source.rows // 100)
        chunks = cut(Path("flights.csv"), skip=source.skip, rows=source.rows, chunk_rows=chunk_rows)
        self.screen.say(f"Each of {len(chunks)} chunks goes through extract → validate → transform → load.")
        return chunks

    def start(self) -> None:
        self.screen.step("Start the workers (no server is needed)")
        self.screen.command("celeriac up")
        self.project.up()
        processes = self.deadline.wait_for("the workers", self.project.ready)
        self.victim_pid = processes["numbers-1"]["pid"]
        self.screen.say(", ".join(f"{name} (pid {each['pid']})" for name, each in processes.items()))
        self.screen.say(f"All processes are ready. Their log is {self.project.log}")

    def send(self, chunks: list[Chunk]) -> AsyncResult:
        self.screen.step("Send a chord of chains")
        self.app: Celery = create_app(self.project.folder / "celeriac.toml")
        self.app.set_current()
        header = [
            chain(
                tasks.extract.s("flights.csv", chunk.first_row, chunk.start, chunk.end),
                tasks.validate.s(),
                tasks.transform.s(),
                tasks.load.s(),
            )
            for chunk in chunks
        ]
        self.began = time.monotonic()
        body = chord(header, tasks.summarise.s(), app=self.app).apply_async()
        self.task_count = 4 * len(chunks) + 1
        took = time.monotonic() - self.began
        self.screen.say(f"Sent {len(chunks)} chains in {took:.1f} s. A summary task runs after all of them.")
        return body

    def watch_and_kill(self, body: AsyncResult, rows: int) -> None:
        self.screen.step("Kill a worker while it is running tasks")
        victim = self.victim_pid
        with self.screen.bar(rows) as bar:

            def loaded() -> int:
                so_far = store.progress(tasks.DATABASE).rows
                bar.show(so_far)
                return so_far

            self.deadline.wait_for("a tenth of the rows", lambda: loaded() >= rows * KILL_AFTER, every_s=0.02)
            processes = len(psutil.Process(victim).children(recursive=True))
            os.killpg(victim, signal.SIGKILL)
            self.rows_at_kill = loaded()
            self.screen.alarm(f"kill -9 {victim}: killed the worker numbers-1 (child processes: {processes})")
            self.screen.say("Its tasks are redelivered, and celeriac up restarts it.")

            def settled() -> bool:
                loaded()
                return self.state(body) in ("SUCCESS", "FAILURE")

            self.deadline.wait_for("every chunk to finish", settled)
            loaded()
        self.busy_s += time.monotonic() - self.began

    def state(self, body: AsyncResult) -> str | None:
        """Return the chord's final state, or None if it has not finished."""
        state = self.app.AsyncResult(body.id).state  # an AsyncResult caches its first final state
        return state if state in ("SUCCESS", "FAILURE") else None

    def show_letters(self, chunks: list[Chunk]) -> list[dict[str, Any]]:
        self.screen.step("Inspect the dead letters")
        missing = len(chunks) - store.progress(tasks.DATABASE).chunks
        self.screen.say(f"{missing} of {len(chunks)} chunks failed, because they contain a malformed row.")
        letters = self.deadline.wait_for("the dead letters to be recorded", lambda: self.letters_if(missing))
        self.screen.command("celeriac dead list", self.project.celeriac("dead", "list"))
        shown = letters[0]["id"][:8]
        self.screen.command(
            f"celeriac dead show {shown}", self.project.celeriac("dead", "show", shown), lines=30
        )
        self.screen.say("These errors are in the published data. They were not added for the demo.")
        self.screen.say("US aircraft registrations begin with N, so D942DN failed validation.")
        return letters

    def letters_if(self, number: int) -> list[dict[str, Any]] | None:
        letters: list[dict[str, Any]] = self.project.read("dead", "list")
        return letters if number and len(letters) == number else None

    def repair(self, letters: list[dict[str, Any]]) -> None:
        self.screen.step("Mark the aircraft as unknown, and replay the failed tasks")
        for letter in letters:
            typed = ("dead", "edit", letter["id"][:8], "--set", f"kwargs.repairs={REPAIRS}")
            printed = self.project.celeriac(*typed)
            self.screen.command(
                f"celeriac dead edit {typed[2]} --set kwargs.repairs='{REPAIRS}'", printed, lines=3
            )
        self.began = time.monotonic()
        printed = self.project.celeriac("dead", "replay", "--task", "flights.validate", "--yes")
        self.screen.command("celeriac dead replay --task flights.validate --yes", printed)
        # Each of these tasks ran a second time.
        self.task_count += len(letters)

    def finish(self, body: AsyncResult) -> None:
        self.deadline.wait_for("the summary", lambda: self.state(body) == "SUCCESS", every_s=0.05)
        self.busy_s += time.monotonic() - self.began
        self.screen.say("The chains resumed from the failed step, and the chord's summary task has run:")
        summary = self.app.AsyncResult(body.id).get(timeout=5)
        self.screen.table(
            ["weather at departure", "flights", "cancelled", "mean delay"],
            [
                (kind, f"{flights:,}", f"{cancelled:.1f} %", f"{delay:.0f} min")
                for kind, flights, cancelled, delay in summary["weather"]
            ],
        )
        worst, best = summary["airlines"][0], summary["airlines"][-1]
        self.screen.say(
            f"Most delayed airline: {worst[0]} ({worst[3]:.0f} min). Most punctual: {best[0]} ({best[3]:.0f} min)"
        )

    def verify(self, source: Source, letters: int) -> bool:
        self.screen.step("Compare the table with the source")
        found = store.count(tasks.DATABASE)
        victim = self.deadline.wait_for("numbers-1 to restart", self.project.ready)["numbers-1"]
        replayed = self.project.read("dead", "list", "--state", "replayed")
        waiting = self.project.read("dead", "list")
        claims = {
            "the table contains every source row, and no others": (
                found.rows == found.distinct == source.rows
                and (found.first, found.last) == (source.skip + 1, source.skip + source.rows)
            ),
            f"the total distance matches the source: {found.miles:,}": found.miles == source.miles,
            f"no row was loaded twice (repeated loads skipped: {found.asked_again})": not found.twice,
            f"numbers-1 was killed after {self.rows_at_kill:,} rows, and has restarted (pid {victim['pid']})": (
                victim["restarts"] >= 1
            ),
            f"each of the {letters} dead letters was replayed once, and none remain": (
                letters > 0 and len(replayed) == letters and not waiting
            ),
            "the body of the chord ran once": found.summaries == 1,
        }
        for claim, held in claims.items():
            self.screen.verdict(held, claim)
        passed = all(claims.values())
        self.screen.say("")
        self.screen.last("rows in the source", f"{source.rows:,}")
        self.screen.last("rows loaded", f"{found.rows:,}")
        self.screen.last("rows loaded twice", f"{found.twice:,}")
        self.screen.last("tasks a second", f"{self.task_count / self.busy_s:,.0f}")
        self.screen.end(passed)
        return passed

    def show_console_command(self) -> None:
        self.screen.step("Open this run in the web console")
        celeriac = Path(sys.executable).with_name("celeriac")
        self.screen.copyable(
            f"cd {shlex.quote(str(self.project.folder))} && {shlex.quote(str(celeriac))} console"
        )


if __name__ == "__main__":
    sys.exit(main())
