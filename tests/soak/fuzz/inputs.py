"""Helpers that turn a fuzzer's bytes into the inputs of a parser."""

from __future__ import annotations

import asyncio

import uvloop

_SEPARATOR = b"<|>"
"""Unlike length prefixes, a separator survives a mutation that inserts or removes bytes."""


def joined(*parts: bytes) -> bytes:
    """Return the input from which `fields` returns these parts."""
    return _SEPARATOR.join(parts)


def fields(data: bytes, count: int) -> list[bytes]:
    """Split an input into exactly `count` fields. Missing fields are empty."""
    found = data.split(_SEPARATOR, count - 1)
    return found + [b""] * (count - len(found))


def pieces(data: bytes, size: int) -> list[bytes]:
    """Cut data as a network might. Size 0 leaves it whole."""
    size = size or len(data) or 1
    return [data[at : at + size] for at in range(0, len(data), size)]


def run_in_loop(coroutine) -> None:
    """Run a coroutine on a new event loop. Unlike `asyncio.run`, this leaves signals alone."""
    loop = uvloop.new_event_loop()
    try:
        loop.run_until_complete(coroutine)
    finally:
        loop.close()


class MemoryTransport(asyncio.Transport):
    """A transport that collects what is written to it."""

    def __init__(self) -> None:
        super().__init__({"peername": ("127.0.0.1", 1), "sockname": ("127.0.0.1", 2)})
        self.written = bytearray()
        self._is_closed = False

    def write(self, data):
        self.written += data

    def get_write_buffer_size(self):
        return 0

    def set_write_buffer_limits(self, high=None, low=None):
        """Do nothing: no output is buffered."""

    def can_write_eof(self):
        return True

    def write_eof(self):
        """Do nothing: a hostile peer keeps sending after an EOF."""

    def pause_reading(self):
        """Do nothing: the harness decides what is delivered."""

    resume_reading = pause_reading

    def close(self):
        self._is_closed = True

    abort = close

    def is_closing(self):
        return self._is_closed
