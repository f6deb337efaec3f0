"""A baseline for single-request latency: two gRPC hops with no store behind them.

The client sends bytes on a bidirectional stream to one process, which forwards them to a second
process, which echoes them (see bench/peers/hop.py). Nothing is parsed or stored. A Python store
that must consult a second node cannot be much faster. Only one request is in flight at a time, so
the baseline says nothing about concurrent load.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc

from bench.peers import hop
from bench.peers.adapter import Peer
from bench.peers.processes import free_ports, is_listening, processes
from bench.target import Target, Wanted
from kvnode.bench.store import Options

# Run the script by its path: it runs in another directory and should not import this project.
_HOP = (sys.executable, "-P", str(Path(hop.__file__).resolve()))


@contextmanager
def started(wanted: Wanted) -> Iterator[Target]:
    """Run two processes, the first of which forwards to the second, or raise BenchError."""
    first, second = free_ports(2)
    with processes("chain", wanted.parent) as running:
        running.start_each("chain", [[*_HOP, str(first), str(second)], [*_HOP, str(second)]])
        running.wait(
            "both processes to listen",
            lambda: all(is_listening(hop.HOST, p) for p in (first, second)),
        )
        yield Target(
            name="chain",
            where=f"{hop.HOST}:{first}",
            pids=running.pids,
            adapter="bench.peers.chain:connect",
            notes=("a baseline without a store: two chained gRPC streams, one request at a time",),
        )


class Chain(Peer):
    """An adapter that sends each value through the chain."""

    failures: tuple[type[Exception], ...] = (grpc.RpcError,)

    def __init__(self, channel: grpc.aio.Channel) -> None:
        """Open a stream on the channel."""
        self._channel = channel
        self._stream = hop.stream_on(channel)
        self._free = asyncio.Lock()
        self._latest = b""

    async def put(self, _key: bytes, value: bytes, /) -> None:
        """Send a value to the second process and back."""
        self._latest = await self._pass(value)

    async def get(self, _key: bytes, /) -> bytes | None:
        """Send the most recently written value to the second process and back."""
        return await self._pass(self._latest)

    async def modify(self, key: bytes, value: bytes) -> bool:
        """Do a get and then a put."""
        found = await self.get(key)
        await self.put(key, value)
        return found is not None

    async def close(self) -> None:
        """Disconnect."""
        self._stream.cancel()
        await self._channel.close()

    async def _pass(self, data: bytes) -> bytes:
        async with self._free:
            await self._stream.write(data)
            answer: bytes = await self._stream.read()
            return answer


async def connect(where: str, _options: Options) -> Chain:
    """Return a client of the chain whose first process is at "host:port"."""
    return Chain(grpc.aio.insecure_channel(where))
