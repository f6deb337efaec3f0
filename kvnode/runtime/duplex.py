"""Runs the reader and the writer of an accepted stream concurrently, and ends them together.

If a gRPC write is cancelled halfway, it stays pending, and the stream's final status then waits
forever. The last write is therefore allowed to finish by itself, within a timeout.

Invariants:
- When the reader or the writer ends, so does the other.
- An exception from either is raised unchanged, after writing has stopped.
- A disconnect of the other side is not an error.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from kvproto.transport.status import StreamEnded

_LAST_WRITE_S = 2.0
"""The timeout in seconds for a stream's last write, in case the other side does not read."""


async def converse(
    *,
    reader: Coroutine[Any, Any, None],
    writer: Coroutine[Any, Any, None],
    stop_writer: Callable[[], None],
) -> None:
    """Run a reader and a writer until either ends, and raise its exception if it failed.

    Args:
        reader: Reads until the other side closes the stream.
        writer: Writes until `stop_writer` is called.
        stop_writer: Makes `writer` end after the message that it is writing.
    """
    tasks = (asyncio.create_task(reader), asyncio.create_task(writer))
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        stop_writer()
        tasks[0].cancel()
        await asyncio.wait(tasks, timeout=_LAST_WRITE_S)
    finally:
        for task in tasks:
            task.cancel()
        found = await asyncio.gather(*tasks, return_exceptions=True)
    for error in found:
        if isinstance(error, Exception) and not isinstance(error, StreamEnded):
            raise error
