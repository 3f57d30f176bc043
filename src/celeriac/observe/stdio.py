"""The standard streams of a worker, which log what is printed and otherwise behave like real streams."""

import codecs
import io
import logging
import sys
from typing import Any, override

from celery import Celery
from celery.app import log
from celery.utils.log import LoggingProxy


class LoggedStream(LoggingProxy, io.TextIOBase):  # type: ignore[misc]
    """Celery's replacement for a standard stream, with the rest of a text file's interface.

    Output that is written to `fileno()`, as by a command, goes to the process's own stream and is not logged.
    """

    encoding, errors = "utf-8", "backslashreplace"
    name: Any
    line_buffering = write_through = True

    def __init__(self, logger: logging.Logger, level: int | str | None, name: str, descriptor: int) -> None:
        super().__init__(logger, level)
        self.name, self._descriptor = name, descriptor
        self.buffer = _LoggedBuffer(self)

    @override
    def write(self, data: Any) -> int:
        """Log text, and return its length. Celery does not count the newline, so a caller could write it again."""
        super().write(data)
        return len(data or "")

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    @override
    def close(self) -> None:
        """Stay open, as after `with sys.stdout`. Celery would silently drop the output of every later task."""

    def reconfigure(self, **_: object) -> None:
        """Accept the options of a text file. None applies, because records are neither encoded nor buffered."""

    def detach(self) -> Any:
        """Return the binary stream, which stays connected to the log."""
        return self.buffer


class _LoggedBuffer(io.BufferedIOBase):
    mode = "wb"

    def __init__(self, text: LoggedStream) -> None:
        self._text, self.name = text, text.name
        self._decoder = codecs.getincrementaldecoder(text.encoding)(text.errors)

    def write(self, data: Any) -> int:
        content = memoryview(data).tobytes()
        self._text.write(self._decoder.decode(content))
        return len(content)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._text.fileno()

    def close(self) -> None:
        """Stay open for later tasks. A `TextIOWrapper` closes its buffer when it is garbage-collected."""


class Logging(log.Logging):
    """Celery's logging set-up, which installs `LoggedStream` objects."""

    @override
    def redirect_stdouts_to_logger(
        self, logger: logging.Logger, loglevel: Any = None, stdout: bool = True, stderr: bool = True
    ) -> LoggedStream:
        """Replace the standard streams, and return the one for standard output unless only the other is replaced."""
        output, errors = (
            LoggedStream(logger, loglevel, "<stdout>", 1),
            LoggedStream(logger, loglevel, "<stderr>", 2),
        )
        if stdout:
            sys.stdout = output
        if stderr:
            sys.stderr = errors
        return output if stdout else errors


def install_logged_streams(app: Celery) -> None:
    """Make an app use `LoggedStream`, unless it has its own logging class."""
    if app.log_cls == Celery.log_cls:
        app.log_cls = f"{__name__}:Logging"
        if type(created := vars(app).get("log")) is log.Logging:
            created.__class__ = Logging
