"""A node's log: one line per event, on standard output and in a rotated file of bounded size.

A line has a UTC time, a level, a fixed event name and the event's fields. ERROR means that an
operator must act; a peer going down is only INFO. Stored values are never logged.

Invariants:
- If the log file is moved or deleted, the next line starts a new file.
- A slow or absent reader of standard output never blocks the node.
"""

from __future__ import annotations

import logging
import os
import select
import sys
import time
from contextlib import suppress
from logging.handlers import RotatingFileHandler, WatchedFileHandler
from pathlib import Path
from queue import Full, Queue
from threading import Thread

FILE, AUDIT = "node.log", "audit.log"
_KEPT = 5
_STDOUT = 1
_LINES_MAX = 1_000
"""Lines that may be queued for standard output. Further lines go only to the file."""
_FLUSH_S = 1.0


class TextLines(logging.Formatter):
    """Formats a record as its UTC time, level, event and fields."""

    converter = staticmethod(time.gmtime)
    default_time_format = "%Y-%m-%dT%H:%M:%S"
    default_msec_format = "%s.%03dZ"

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(message)s")


class LogFile(RotatingFileHandler, WatchedFileHandler):
    """A log file that rotates itself, and that external tools may rotate too."""

    def __init__(self, path: Path, *, bytes_max: int, is_late: bool = False) -> None:
        """Open the log file. With `is_late`, it is not created until the first line is written."""
        super().__init__(
            path, maxBytes=bytes_max, backupCount=_KEPT, encoding="utf-8", delay=is_late
        )
        self.dev = self.ino = -1
        self._statstream()

    def emit(self, record: logging.LogRecord) -> None:
        """Write a line, first reopening the file if it was moved or deleted."""
        with suppress(OSError):  # the directory is gone; the write below handles that
            self.reopenIfNeeded()
        super().emit(record)

    def doRollover(self) -> None:  # noqa: N802  # noqa: N802 (overrides the base class)
        """Rotate the file."""
        super().doRollover()
        self._statstream()

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802  # noqa: N802
        """Ignore I/O errors on the log file.

        A full disk is reported elsewhere, and the line also goes to standard output.
        """
        if not isinstance(sys.exception(), OSError):
            super().handleError(record)


class Output(logging.Handler):
    """Logs to standard output from a separate thread.

    A write can block, because a terminal can be paused (Ctrl-S) and a pipe can be full.
    """

    def __init__(self, descriptor: int = _STDOUT) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._lines: Queue[str | None] = Queue(_LINES_MAX)
        self._thread = Thread(target=self._write, name="log", daemon=True)
        self._thread.start()

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a line, or drop it if the queue is full."""
        with suppress(Full):
            self._lines.put_nowait(self.format(record))

    def close(self) -> None:
        """Wait briefly for the queued lines to be written."""
        with suppress(Full):
            self._lines.put_nowait(None)
            self._thread.join(_FLUSH_S)
        super().close()

    def _write(self) -> None:
        with suppress(OSError):  # the reader has closed the pipe
            while (line := self._lines.get()) is not None:
                self._write_all(f"{line}\n".encode(errors="replace"))

    def _write_all(self, left: bytes) -> None:
        while left:
            # Wait until the descriptor is writable: another process may have made it non-blocking.
            select.select((), (self._descriptor,), ())
            with suppress(BlockingIOError):
                left = left[os.write(self._descriptor, left) :]


def begin_logging(folder: Path, *, bytes_max: int, level: int = logging.INFO) -> LogFile:
    """Send the process's log to standard output and to a file in `folder`.

    The file is rotated at `bytes_max`, and five old files are kept.
    """
    file = LogFile(folder / FILE, bytes_max=bytes_max)
    audit = LogFile(folder / AUDIT, bytes_max=bytes_max, is_late=True)
    audit.setFormatter(logging.Formatter("%(json)s"))  # See kvnode.runtime.access.audit.
    # Audit entries are logged whatever the node's log level is.
    logging.getLogger("kvnode.audit").setLevel(logging.INFO)
    logging.getLogger("kvnode.audit").handlers = [audit]
    root = logging.getLogger()
    root.handlers = [file, Output()]
    for handler in root.handlers:
        handler.setFormatter(TextLines())
    root.setLevel(level)
    # grpc.aio logs every cancelled stream of a peer that died as an error with a traceback.
    logging.getLogger("grpc").setLevel(logging.CRITICAL)
    logging.getLogger("asyncio").setLevel(logging.ERROR)
    return file
