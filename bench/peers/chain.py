"""The lower limit for one request's latency in Python: kvnode's hops and syncs, and nothing else.

A client sends bytes over TCP to a coordinator, which has two replicas (see bench/peers/hop.py). For
a put, all three processes write and sync the value, and the coordinator responds after its own sync
and the first acknowledgement. For a get, the coordinator consults one replica. There are no keys,
versions, timeouts or threads. Only one request is in flight at a time, so the chain says nothing
about concurrent load.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.peers import hop
from bench.peers.adapter import Peer
from bench.peers.processes import is_listening, processes
from bench.target import Target, Wanted
from kvnode.bench.store import Options

# Run the script by its path: it runs in another directory and should not import this project.
_HOP = (sys.executable, "-P", str(Path(hop.__file__).resolve()))


@contextmanager
def started(wanted: Wanted) -> Iterator[Target]:
    """Run a coordinator and two replicas, or raise BenchError."""
    with processes("chain", wanted.parent) as running:
        coordinator, *replicas = running.ports(3)
        running.start_each("replica", [[*_HOP, str(port)] for port in replicas])
        running.wait("the replicas", lambda: all(is_listening(hop.HOST, p) for p in replicas))
        running.start("coordinator", [*_HOP, *map(str, (coordinator, *replicas))])
        running.wait("the coordinator", lambda: is_listening(hop.HOST, coordinator))
        yield Target(
            name="chain",
            where=f"{hop.HOST}:{coordinator}",
            pids=running.pids,
            adapter="bench.peers.chain:connect",
            notes=(
                "not a store, but the lowest latency of one unbatched request in Python",
                "three uvloop processes make the same hops and syncs as kvnode, and nothing else",
            ),
        )


class Chain(Peer, hop.Connection):
    """An adapter that sends each request through the chain."""

    failures: tuple[type[Exception], ...] = (ConnectionError,)

    def __init__(self) -> None:
        """Create the adapter as the protocol of a new connection."""
        super().__init__(lambda _, body: self._response.set_result(body))
        self._loop = asyncio.get_running_loop()
        self._response: asyncio.Future[bytes] = self._loop.create_future()
        self._response.cancel()
        self._free = asyncio.Lock()

    def connection_lost(self, _error: Exception | None) -> None:
        """Fail the outstanding request."""
        if not self._response.done():
            self._response.set_exception(ConnectionError())

    async def put(self, _key: bytes, value: bytes, /) -> None:
        """Write a value, synced by two of the three processes."""
        await self._request(value)

    async def get(self, _key: bytes, /) -> bytes | None:
        """Read the most recently written value from a replica."""
        return await self._request(b"")

    async def modify(self, key: bytes, value: bytes) -> bool:
        """Do a get and then a put."""
        found = await self.get(key)
        await self.put(key, value)
        return found is not None

    async def close(self) -> None:
        """Disconnect."""
        self.transport.close()

    async def _request(self, body: bytes) -> bytes:
        async with self._free:
            if self.transport.is_closing():
                raise ConnectionError
            self._response = self._loop.create_future()
            self.send(body)
            return await self._response


async def connect(where: str, _options: Options) -> Chain:
    """Return a client of the chain whose coordinator is at "host:port"."""
    host, _, port = where.rpartition(":")
    _, chain = await asyncio.get_running_loop().create_connection(Chain, host, int(port))
    return chain
