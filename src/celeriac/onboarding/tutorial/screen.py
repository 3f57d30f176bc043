"""The tutorial's terminal output and prompts."""

import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

from rich.console import Console, OverflowMethod
from rich.live import Live
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from celeriac.errors import TutorialError
from celeriac.onboarding.tutorial.counts import QueueMessageCounts
from celeriac.redaction import sanitize

_MAX_WIDTH = 100
_MAX_BAR_WIDTH = 40
_MAX_NAME_WIDTH = 20
#: The total width of the number columns.
_NUMBER_COLUMNS_WIDTH = 29
#: Limits on the progress lines that replace the live display when there is no terminal.
_LINES_MAX = 12
_LINE_EVERY_S = 0.5


class TutorialScreen:
    """Prints the tutorial, with colours and live bars if the output is a terminal."""

    def __init__(self, console: Console | None = None) -> None:
        self._console = console or Console(highlight=False, soft_wrap=False)
        self._console.width = min(self._console.width, _MAX_WIDTH)

    @property
    def is_interactive(self) -> bool:
        """Whether both input and output are a terminal."""
        return self._console.is_terminal and sys.stdin is not None and sys.stdin.isatty()

    @property
    def _supports_live_display(self) -> bool:
        return self._console.is_terminal and not self._console.is_dumb_terminal

    def print_title(self, title: str) -> None:
        self._console.print(Text(title, style="bold"))

    def print_step_heading(self, number: int, count: int, title: str) -> None:
        self._console.print()
        self._console.rule(
            Text(f"{number}/{count}  {title}", style="bold"),
            align="left",
            characters=self._unicode_or_ascii("─", "-"),
        )

    def print_text(self, text: str) -> None:
        """Print a paragraph, rewrapped to the terminal's width."""
        self._print_indented(Text(sanitize(" ".join(text.split()))))

    def print_command(self, command: str) -> None:
        """Print a command as the user would type it."""
        self._print_indented(Text(f"$ {command}", style="bold cyan"))

    def print_command_output(self, command: str, lines: Sequence[str]) -> None:
        """Print an abridged version of a command's output."""
        self._print_indented(Text.assemble((command, "bold cyan"), " shows (abridged):"))
        for line in lines:
            self._print_indented(
                Text(sanitize(line.rstrip()), style="cyan", no_wrap=True, overflow=self._text_overflow_mode),
                4,
            )

    def print_command_hint(self, command: str, shows: str) -> None:
        """Print a command with a description of its output."""
        self._print_indented(Text(f"$ {command}", style="bold cyan"))
        self._print_indented(Text(shows), 4)

    def print_code(self, lines: str) -> None:
        """Print lines of source code or of a plan."""
        self._print_indented(Text(lines.strip("\n"), style="cyan"), 4)

    def print_hint(self, text: str) -> None:
        """Print a hint that directs the user's attention."""
        self._print_indented(Text.assemble(("Look:", "bold yellow"), f" {' '.join(text.split())}"))

    def print_passed_check(self, statement: str) -> None:
        """Print a check that passed."""
        self._print_check_result(self._unicode_or_ascii("✓", "ok"), "bold green", statement)

    def print_failed_check(self, statement: str) -> None:
        """Print a check that failed."""
        self._print_check_result(self._unicode_or_ascii("✗", "NO"), "bold red", statement)

    def print_warning(self, text: str) -> None:
        """Print a line in red."""
        self._print_indented(Text(sanitize(text), style="bold red"))

    def print_closing_message(self, text: str) -> None:
        self._console.print()
        self._console.print(Text.assemble(("All checks passed.", "bold green"), f" {text}"))

    def read_input(self, prompt: str) -> str:
        """Read a line of input."""
        return self._console.input(Text(f"  {prompt}", style="dim"))

    def print_queues(self, counts: Sequence[QueueMessageCounts]) -> None:
        """Print the current queue lengths."""
        self._console.print(
            self._render_queue_bar_chart(counts, max((count.ready for count in counts), default=0))
        )

    @contextmanager
    def show_live_queues(self) -> Iterator[LiveQueueDisplay]:
        """Yield a display of the queue lengths that the block updates with `redraw`."""
        if not self._supports_live_display:
            yield LiveQueueDisplay(self, None)
            return
        with Live(console=self._console, auto_refresh=False) as live:
            yield LiveQueueDisplay(self, live)

    def _print_indented(self, text: Text, by: int = 2) -> None:
        self._console.print(Padding(text, (0, 0, 0, by), expand=False))

    def _print_check_result(self, mark: str, style: str, statement: str) -> None:
        row = Table.grid(padding=(0, 1))
        row.add_column(no_wrap=True)
        row.add_column(overflow="fold")
        row.add_row(Text(mark, style=style), Text(sanitize(statement)))
        self._console.print(Padding(row, (0, 0, 0, 2), expand=False))

    def _render_queue_bar_chart(self, counts: Sequence[QueueMessageCounts], longest: int) -> Padding:
        spare = self._console.width - _NUMBER_COLUMNS_WIDTH
        name = max(6, min(_MAX_NAME_WIDTH, max((len(count.name) for count in counts), default=0), spare // 2))
        bar_width = max(3, min(_MAX_BAR_WIDTH, spare - name))
        table = Table(box=None, pad_edge=False, padding=(0, 1), header_style="dim")
        table.add_column("queue", overflow=self._text_overflow_mode, no_wrap=True, width=name)
        table.add_column("", overflow=self._text_overflow_mode, no_wrap=True, width=bar_width)
        # RabbitMQ reports reserved messages only through its management API.
        has_taken = any(count.unacked is not None for count in counts)
        headings = ("waiting", "taken", "workers") if has_taken else ("waiting", "workers")
        for heading in headings:
            table.add_column(heading, justify="right", overflow=self._text_overflow_mode, no_wrap=True)
        for count in counts:
            filled = 0 if not longest or not count.ready else max(1, round(bar_width * count.ready / longest))
            bar = Text(self._unicode_or_ascii("█", "#") * filled, style="yellow") + Text(
                self._unicode_or_ascii("·", ".") * (bar_width - filled), style="dim"
            )
            taken = [_format_count_or_unknown(count.unacked)] if has_taken else []
            table.add_row(count.name, bar, str(count.ready), *taken, _format_count_or_unknown(count.readers))
        return Padding(table, (0, 0, 0, 2), expand=False)

    @property
    def _text_overflow_mode(self) -> OverflowMethod:
        return "crop" if self._console.options.ascii_only else "ellipsis"

    def _unicode_or_ascii(self, unicode_text: str, ascii_text: str) -> str:
        return ascii_text if self._console.options.ascii_only else unicode_text


class LiveQueueDisplay:
    """A live display of queue lengths, scaled to the longest queue seen so far."""

    def __init__(self, screen: TutorialScreen, live: Live | None) -> None:
        self._screen = screen
        self._live = live
        self._longest_queue = 1
        self._started_at = time.monotonic()
        self._printed_lines: list[str] = []
        self._last_printed_at = -_LINE_EVERY_S

    def redraw(self, counts: Sequence[QueueMessageCounts]) -> None:
        """Draw the current queue lengths."""
        self._longest_queue = max(self._longest_queue, *(count.ready for count in counts))
        if self._live is not None:
            self._live.update(self._screen._render_queue_bar_chart(counts, self._longest_queue), refresh=True)
            return
        line = ", ".join(
            f"{count.name} {count.ready} waiting" + (f" {count.unacked} taken" if count.unacked else "")
            for count in counts
        )
        at = time.monotonic() - self._started_at
        has_changed = line not in self._printed_lines[-1:] and at - self._last_printed_at >= _LINE_EVERY_S
        if has_changed and len(self._printed_lines) < _LINES_MAX:
            self._printed_lines.append(line)
            self._last_printed_at = at
            self._screen.print_text(f"{at:4.1f}s  {line}")


def _format_count_or_unknown(value: int | None) -> str:
    return "?" if value is None else str(value)


class ContinuePrompt(Protocol):
    """Decides when the tutorial continues."""

    def wait(self, what_comes: str) -> None:
        """Block until the next action should start. Raises KeyboardInterrupt if the user quits."""
        ...


class NonInteractivePrompt:
    """Continues without waiting."""

    def wait(self, what_comes: str) -> None:
        """Return immediately."""


class EnterPrompt:
    """Waits for the user to press Enter. Raises TutorialError if there is no terminal."""

    def __init__(self, screen: TutorialScreen) -> None:
        if not screen.is_interactive:
            raise TutorialError(
                "TUTOR-001",
                "the tutorial is interactive, but this is not a terminal.",
                at="standard input",
                fix="pass --no-input to run all steps without pausing",
            )
        self._screen = screen

    def wait(self, what_comes: str) -> None:
        """Wait for Enter. q, Ctrl-C and Ctrl-D quit."""
        try:
            answer = self._screen.read_input(f"Enter to {what_comes}, q to leave: ")
        except EOFError:
            raise KeyboardInterrupt from None
        if answer.strip().lower() in ("q", "quit"):
            raise KeyboardInterrupt
