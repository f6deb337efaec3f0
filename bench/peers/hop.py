"""One process of the bare chain in bench/peers/chain.py, and the chain's message format.

A message is a 4-byte length and a body. A request with an empty body is a get, and any other
request is a put of that body. Every response contains the most recently written value.
"""

from __future__ import annotations

import asyncio
import os
import struct
import sys
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import uvloop

HOST = "127.0.0.1"
_LENGTH = struct.Struct("!I")
_LOG_BYTES = 4 << 20


class Connection(asyncio.Protocol):
    """Sends and receives messages on a TCP connection."""

    def __init__(self, on_message: Callable[[Connection, bytes], None]) -> None:
        """Pass each received body to `on_message`."""
        self._on_message = on_message
        self._buffer = b""

    def connection_made(self, transport: Any) -> None:
        """Keep the transport."""
        self.transport: asyncio.Transport = transport

    def data_received(self, data: bytes) -> None:
        """Deliver the complete messages, and buffer the rest."""
        data = self._buffer + data
        while len(data) >= _LENGTH.size:
            end = _LENGTH.size + _LENGTH.unpack_from(data)[0]
            if len(data) < end:
                break
            self._on_message(self, data[_LENGTH.size : end])
            data = data[end:]
        self._buffer = data

    def send(self, body: bytes) -> None:
        """Send one message."""
        self.transport.write(_LENGTH.pack(len(body)) + body)


class _Log:
    """A circular log. It is filled in advance, so that a sync need not write file metadata."""

    def __init__(self, name: str) -> None:
        self._file = os.open(name, os.O_WRONLY | os.O_CREAT, 0o600)
        os.write(self._file, bytes(_LOG_BYTES))
        os.fsync(self._file)
        self._offset = 0
        self.latest = b""

    def write(self, value: bytes) -> None:
        os.pwrite(self._file, value, self._offset)
        os.fdatasync(self._file)
        self._offset = (self._offset + len(value)) % _LOG_BYTES
        self.latest = value


class _Process:
    """A coordinator if it has connections to replicas, and otherwise a replica."""

    def __init__(self, log: _Log) -> None:
        self._log = log
        self.replicas: dict[Connection, deque[list[Connection]]] = {}
        """Each replica's outstanding requests. Each holds its client until it is answered."""

    def on_request(self, client: Connection, body: bytes) -> None:
        waiting = [client]
        for replica, outstanding in self.replicas.items():
            replica.send(body)
            outstanding.append(waiting)
            if not body:  # A get needs only one other replica.
                break
        if body:
            self._log.write(body)
        if not self.replicas:
            client.send(self._log.latest)

    def on_response(self, replica: Connection, body: bytes) -> None:
        if waiting := self.replicas[replica].popleft():
            waiting.pop().send(body)


async def serve(port: int, replica_ports: Sequence[int]) -> None:
    """Serve until terminated. The replicas must already be listening."""
    loop = asyncio.get_running_loop()
    process = _Process(_Log(f"{port}.wal"))
    for other in replica_ports:
        _, replica = await loop.create_connection(
            lambda: Connection(process.on_response), HOST, other
        )
        process.replicas[replica] = deque()
    server = await loop.create_server(lambda: Connection(process.on_request), HOST, port)
    await server.serve_forever()


def main(words: Sequence[str]) -> None:
    """Run with the arguments PORT [REPLICA_PORT ...]."""
    port, *replica_ports = map(int, words)
    uvloop.run(serve(port, replica_ports))


if __name__ == "__main__":
    main(sys.argv[1:])
