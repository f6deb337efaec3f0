"""The connection behind an AsyncClient and its views, made when it is first needed.

Laws: a cancelled call leaves nothing behind here; all views share one connection; in a forked child
there is none yet, whatever the parent had; what is stored in parts is whole for the caller
(`large`).
Tests: tests/unit/client/api/test_async_client.py.
Source: docs/client.md.
"""

# ruff: noqa: ASYNC109 -- a time-out on every call is part of the interface
from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncIterator, Iterable, Sequence

from kvclient._base.forks import ForkAware, leave, survive
from kvclient._calls import large_values, responses, update_loop, validation
from kvclient._calls.batches import Batch, BatchOptions, BatchPart, parts_of, steps
from kvclient._calls.scan_pages import page_of
from kvclient._calls.validation import Key
from kvclient._routing.operation import Operation
from kvclient._routing.router import Topology
from kvclient._sessions.session import Session
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient._transport.connector import Connector
from kvclient._transport.loop_thread import CLOSED
from kvclient.bounds import Bounds
from kvproto import kv_pb2 as pb
from kvproto.tls import TLS

LEAST_S = 0.001
"""For a question that is asked at all."""


class AsyncConnection(ForkAware):
    """The connection behind a client and its views, made when it is first needed."""

    def __init__(
        self,
        seeds: tuple[str, ...],
        *,
        timeout_s: float,
        session: Session | None,
        bounds: Bounds,
        tls: TLS | None = None,
    ) -> None:
        self._tls = tls
        self.timeout_s = timeout_s
        self.bounds = bounds
        self._seeds = seeds
        self._session = session
        self._names: responses.AckNames | None = None
        self._begin()
        survive(self)

    def _begin(self) -> None:
        """Be as if nobody had called yet."""
        self._connecting = Connector(
            self._seeds,
            session=self._session,
            bounds=self.bounds,
            usual_s=self.timeout_s,
            tls=self._tls,
        )
        self._loop: asyncio.AbstractEventLoop | None = None
        self._shared = BatchOptions()
        self._loser = weakref.finalize(self, self._connecting.lose)
        self._loser.atexit = False

    def renew(self) -> None:
        """In a forked child: belong to whatever loop calls first."""
        was_closed = self._connecting.is_closed
        leave(self._connecting)
        self._loser.detach()
        self._begin()
        self._connecting.is_closed = was_closed

    @property
    def cluster(self) -> ClusterConnection | None:
        """The connection, if there is one yet."""
        return self._connecting.cluster

    @property
    def topology(self) -> Topology:
        """The topology in use. Raises: RuntimeError before the first call."""
        if self.cluster is None:
            raise RuntimeError("this client is not connected yet")
        return self.cluster.topology

    def wall_ms(self) -> int:
        """Return the cluster's physical time, ms since 1970, once there is a connection."""
        assert self.cluster is not None
        return self.cluster.engine.clock.wall_ms(asyncio.get_running_loop().time())

    async def close(self) -> None:
        """Disconnect. Idempotent. Raises: RuntimeError in another loop than the client's."""
        await self._connecting.close()

    @property
    def names(self) -> responses.AckNames:
        """Node ids for acknowledgements, by the topology in use."""
        names = self._names
        if names is None or names.topology is not self.topology:
            names = self._names = responses.AckNames(self.topology, self.bounds)
        return names

    async def finish(
        self,
        operation: Operation,
        timeout: float | None,
        session: Session | None,
        *,
        as_stored: bool = False,
    ) -> None:
        """Submit one operation of a session and wait until it is finished.

        `as_stored`: with values as they are stored, large ones in parts.
        """
        if not as_stored:
            large_values.prepare(operation)
        timeout_s = self.timeout_s
        if timeout is not None:
            timeout_s = validation.timeout_seconds(timeout, timeout_s)
        loop = asyncio.get_running_loop()
        operation.deadline = loop.time() + timeout_s
        is_closed = self._connecting.is_closed
        if self._loop is not loop or is_closed:
            await self.connected(timeout_s)
        cluster = self.cluster
        assert cluster is not None
        if session is not None and not session.is_bound:
            cluster.bind(session)
        operation.session = session
        waiter: asyncio.Future[Operation] = loop.create_future()
        operation.waiter = waiter
        cluster.submit(operation)
        try:
            await waiter
        except BaseException:
            cluster.engine.abandon(operation)
            raise
        finally:
            operation.waiter = None  # they hold each other, and with them perhaps a large value
        if not as_stored and large_values.is_marked(operation):
            await self.fill([operation], timeout)

    async def finish_steps(
        self,
        steps: update_loop.Steps[update_loop.ResultT],
        timeout: float | None,
        session: Session | None,
        *,
        as_stored: bool = False,
    ) -> update_loop.ResultT:
        """Finish operations one after another, within one time-out; return what comes of them."""
        loop = asyncio.get_running_loop()
        until = loop.time() + validation.timeout_seconds(timeout, self.timeout_s)
        while True:
            try:
                operation = next(steps)
            except StopIteration as done:
                value: update_loop.ResultT = done.value
                return value
            left_s = max(LEAST_S, until - loop.time())
            await self.finish(operation, left_s, session, as_stored=as_stored)

    async def page(self, asked: pb.ListRequest, timeout: float | None) -> pb.ListResponse:
        """Return a page of a listing. Raises: KVError."""
        timeout_s = validation.timeout_seconds(timeout, self.timeout_s)
        cluster, left_s = await self.connected(timeout_s)
        return await page_of(cluster, asked, left_s)

    async def finish_all(
        self,
        operations: Iterable[tuple[Key, Operation]],
        timeout: float | None,
        session: Session | None,
    ) -> AsyncIterator[BatchPart]:
        """Carry out the operations of a batch, each with its key; yield finished parts, in order.

        Without a time-out of the caller each operation has the client's from when it begins.
        """
        parts = large_values.prepared(parts_of(operations, self.bounds))
        async for part in self._finish_parts(parts, timeout, session):
            if any(map(large_values.is_marked, part.operations)):
                await self.fill(part.operations, timeout)
            yield part

    async def fill(self, operations: Sequence[Operation], timeout: float | None) -> None:
        """Read the parts of the large values among what was found."""
        for gets in large_values.fill(operations, self.topology, self.bounds):
            left_s = None
            if timeout is not None:
                left_s = operations[0].deadline - asyncio.get_running_loop().time()
                left_s = max(LEAST_S, left_s)
            await self.finish_all_stored(gets, left_s, None)

    async def finish_all_stored(
        self, operations: Sequence[Operation], timeout: float | None, session: Session | None
    ) -> None:
        """The same of a few operations."""
        async for _ in self._finish_parts([BatchPart((), operations)], timeout, session):
            pass

    async def _finish_parts(
        self, parts: Iterable[BatchPart], timeout: float | None, session: Session | None
    ) -> AsyncIterator[BatchPart]:
        timeout_s = validation.timeout_seconds(timeout, self.timeout_s)
        cluster, left_s = await self.connected(timeout_s)
        if session is not None and not session.is_bound:
            cluster.bind(session)
        loop = asyncio.get_running_loop()
        batch = Batch(
            cluster,
            loop,
            session=session,
            shared=self._shared,
            bounds=self.bounds,
            timeout_s=timeout_s,
            ends_at=None if timeout is None else loop.time() + left_s,
        )
        try:
            for step in steps(parts, batch, add=batch.add, bounds=self.bounds):
                if isinstance(step, BatchPart):
                    yield step
                elif not step():
                    waiter = loop.create_future()
                    batch.wake_when(step, waiter)
                    await waiter
        except BaseException:
            batch.give_up()
            raise

    async def connected(self, timeout_s: float) -> tuple[ClusterConnection, float]:
        """Return the connection, made if there is none yet, and how much of the time is left.

        Raises: Unavailable; RuntimeError if misused.
        """
        if self._connecting.is_closed:
            raise RuntimeError(CLOSED)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        cluster = await self._connecting.until(deadline)
        self._loop = loop
        return cluster, max(LEAST_S, deadline - loop.time())
