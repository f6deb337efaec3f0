"""Lets asyncio read into a buffer that is reused.

For an ordinary protocol, asyncio allocates 256 KiB for each read and then shrinks it. With glibc
that can take three system calls, which cost more than handling a small message. uvloop has a
buffer of its own, and ignores this class in an ordinary protocol.
"""

from __future__ import annotations

import asyncio
import threading

_BYTES = 256 << 10


class _PerThread(threading.local):
    def __init__(self) -> None:
        self.view = memoryview(bytearray(_BYTES))


_buffer = _PerThread()


class BufferedReceiver(asyncio.Protocol, asyncio.BufferedProtocol):
    """A protocol whose `data_received` gets a copy of just the bytes that have arrived."""

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer that all connections of this thread share."""
        return _buffer.view

    def buffer_updated(self, nbytes: int) -> None:
        """Pass on the bytes that were read."""
        self.data_received(_buffer.view[:nbytes].tobytes())
