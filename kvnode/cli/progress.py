"""Shows a long command's progress: as a bar on a terminal, and as periodic lines otherwise.

Progress goes to standard error, so that standard output contains only the result.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Protocol

from kvnode.cli import terminal

if TYPE_CHECKING:
    from rich.progress import Progress as Bar

LINE_EVERY_S = 5.0


class Progress(Protocol):
    """Receives progress updates."""

    def file_done(self, count: int = 1) -> None:
        """Count finished items, whether they succeeded or failed."""

    def bytes_done(self, size: int) -> None:
        """Count `size` more processed bytes."""


@contextmanager
def progress(
    verb: str, *, files: int = 0, size: int = 0, noun: str = "files"
) -> Iterator[Progress]:
    """Show the progress through `files` items of `size` bytes in total. 0 means unknown."""
    if not terminal.is_terminal(sys.stderr):
        yield Lines(verb, files, noun=noun)
        return
    with _bar(is_by_size=size > 0) as bar:
        yield _OnBar(bar, verb, files, size, noun)


class Lines:
    """Prints progress as periodic lines, for logs and pipes."""

    def __init__(
        self, verb: str, files: int, *, every_s: float = LINE_EVERY_S, noun: str = "files"
    ) -> None:
        self._verb, self._every_s = verb, every_s
        self._total = f" of {files:,} {noun}" if files else f" {noun}"
        self._done = self._bytes = 0
        self._next = time.monotonic() + every_s

    def file_done(self, count: int = 1) -> None:
        """Count finished items, and print a line if the interval has passed."""
        self._done += count
        if (now := time.monotonic()) >= self._next:
            self._next = now + self._every_s
            size = f", {terminal.size(self._bytes)}" if self._bytes else ""
            print(f"{self._verb} {self._done:,}{self._total}{size}", file=sys.stderr, flush=True)

    def bytes_done(self, size: int) -> None:
        """Count processed bytes."""
        self._bytes += size


class _OnBar:
    """A progress bar that advances by bytes, or by items if the total size is unknown."""

    def __init__(self, bar: Bar, verb: str, files: int, size: int, noun: str) -> None:
        self._bar = bar
        self._total = f"/{files:,} {noun}" if files else f" {noun}"
        self._done = 0
        self._is_by_size = size > 0
        total = size or files or None
        self._task = bar.add_task(verb, total=total, files=f"0{self._total}")

    def file_done(self, count: int = 1) -> None:
        """Count finished items."""
        self._done += count
        self._bar.update(
            self._task,
            files=f"{self._done:,}{self._total}",
            advance=0 if self._is_by_size else count,
        )

    def bytes_done(self, size: int) -> None:
        """Advance the bar by `size` bytes, if it measures bytes."""
        if self._is_by_size:
            self._bar.advance(self._task, size)


def _bar(*, is_by_size: bool) -> Bar:
    from rich import progress as rich_progress  # noqa: PLC0415 (slow import, only needed on a terminal)

    sizes = (rich_progress.DownloadColumn(), rich_progress.TransferSpeedColumn())
    return rich_progress.Progress(
        rich_progress.TextColumn("{task.description}"),
        rich_progress.BarColumn(),
        rich_progress.TextColumn("{task.fields[files]}"),
        *(sizes if is_by_size else ()),
        rich_progress.TimeRemainingColumn(),
        console=terminal.console(stderr=True),
        transient=True,
    )
