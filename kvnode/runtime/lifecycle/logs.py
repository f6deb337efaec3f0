"""A node's log: one line an event, on standard output and in a file that is rotated and bounded.

A line is an instant (UTC), a level, then a fixed event name and its fields. ERROR means that
someone must act; a peer being down is INFO. Values' bytes are never logged.
Laws: a file that was moved or removed is written on no more: the next line begins a new one; nobody
who reads standard output slowly, or no longer, holds up the node.
Tests: tests/unit/runtime/lifecycle/test_logs.py.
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
"""That may wait to be read on standard output; others are in the file alone."""
_LAST_WORDS_S = 1.0


class TextLines(logging.Formatter):
    """An instant (UTC), a level, the event and its fields."""

    converter = staticmethod(time.gmtime)
    default_time_format = "%Y-%m-%dT%H:%M:%S"
    default_msec_format = "%s.%03dZ"

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(message)s")


class LogFile(RotatingFileHandler, WatchedFileHandler):
    """A file that others may rotate, too."""

    def __init__(self, path: Path, *, bytes_max: int, is_late: bool = False) -> None:
        """Args: `is_late`: there is no file before the first line."""
        super().__init__(
            path, maxBytes=bytes_max, backupCount=_KEPT, encoding="utf-8", delay=is_late
        )
        self.dev = self.ino = -1
        self._statstream()

    def emit(self, record: logging.LogRecord) -> None:
        """Write a line where the file is now."""
        with suppress(OSError):  # its folder is gone: what follows says so
            self.reopenIfNeeded()
        super().emit(record)

    def doRollover(self) -> None:  # noqa: N802 (the base's name)
        """Begin a new file."""
        super().doRollover()
        self._statstream()

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802 (the base's name)
        """Tell of bugs alone: of a full disk others do, and standard output has the line."""
        if not isinstance(sys.exception(), OSError):
            super().handleError(record)


class Output(logging.Handler):
    """Standard output, written by a thread of its own: a terminal can be halted (Ctrl-S), and a
    pipe be full."""

    def __init__(self, descriptor: int = _STDOUT) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._lines: Queue[str | None] = Queue(_LINES_MAX)
        self._thread = Thread(target=self._write, name="log", daemon=True)
        self._thread.start()

    def emit(self, record: logging.LogRecord) -> None:
        """Have a line written soon."""
        with suppress(Full):
            self._lines.put_nowait(self.format(record))

    def close(self) -> None:
        """Give what waits a moment to be read."""
        with suppress(Full):
            self._lines.put_nowait(None)
            self._thread.join(_LAST_WORDS_S)
        super().close()

    def _write(self) -> None:
        with suppress(OSError):  # nobody reads any more
            while (line := self._lines.get()) is not None:
                self._write_all(f"{line}\n".encode(errors="replace"))

    def _write_all(self, left: bytes) -> None:
        while left:
            select.select((), (self._descriptor,), ())  # whoever shares it may have it not block
            with suppress(BlockingIOError):
                left = left[os.write(self._descriptor, left) :]


def begin_logging(folder: Path, *, bytes_max: int, level: int = logging.INFO) -> LogFile:
    """Send the process's log to standard output and to the folder's file, which is rotated at
    `bytes_max`, with five kept."""
    file = LogFile(folder / FILE, bytes_max=bytes_max)
    audit = LogFile(folder / AUDIT, bytes_max=bytes_max, is_late=True)
    audit.setFormatter(logging.Formatter("%(json)s"))  # See kvnode.runtime.access.audit.
    logging.getLogger("kvnode.audit").setLevel(logging.INFO)  # Whatever the node's level is.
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
