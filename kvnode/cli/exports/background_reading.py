"""Reads the rows of an import on a thread, so that a slow pipe does not block the event loop.

While the loop is blocked, the writes in flight run into their timeouts and Ctrl-C has no effect.
"""

from __future__ import annotations

import asyncio
import io
import os
import select
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any, BinaryIO

from kvnode.cli.exports.rows import BadLine, Row

_BATCH_ROWS, _BATCH_BYTES = 256, 1 << 20
_POLL_S = 0.1


async def read_in_background(rows: Iterator[Row]) -> AsyncIterator[Row]:
    """Yield the rows of a blocking iterator. A BadLine error is raised only after the rows before
    that line have been yielded.
    """
    while True:
        batch, error = await asyncio.to_thread(_next_batch, rows)
        for row in batch:
            yield row
        if error is not None:
            raise error
        if not batch:
            return


def _next_batch(rows: Iterator[Row]) -> tuple[list[Row], BadLine | None]:
    batch: list[Row] = []
    size = 0
    try:
        for row in rows:
            batch.append(row)
            size += len(row.value) + len(row.member)
            if len(batch) == _BATCH_ROWS or size >= _BATCH_BYTES:
                break
    except BadLine as error:
        return batch, error
    return batch, None


@contextmanager
def abandonable(file: BinaryIO) -> Iterator[BinaryIO]:
    """Wrap an input file so that a thread that is blocked reading it stops when the `with` block
    ends.
    """
    if file.seekable():
        yield file
        return
    pipe = _Pipe(file.fileno())
    try:
        yield io.BufferedReader(pipe)
    finally:
        pipe.is_abandoned.set()


class _Pipe(io.RawIOBase):
    """A pipe or a terminal whose blocking read can be ended by another thread."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self.is_abandoned = threading.Event()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self.is_abandoned.is_set():
            if select.select([self._descriptor], [], [], _POLL_S)[0]:
                return os.readv(self._descriptor, [buffer])
        raise EOFError("the import has ended")
