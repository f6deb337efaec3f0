"""The connection of an AsyncClient, which is opened on first use.

Invariants:

- A cancelled call leaves no state behind in the client.
- All keyspace handles, views and sessions of a client share one connection.
- A forked child opens its own connection and leaves the parent's alone.
- A value that is stored in parts reaches the caller whole (see `large_values`).
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncIterator, Iterable

from kvclient._base.forks import in_this_process, leave, notice_fork, survive
from kvclient._calls import large_values, responses, validation
from kvclient._calls.async_connection_base import LEAST_S, AsyncConnectionBase, Work
from kvclient._calls.batches import Batch, BatchPart, SharedBatchState, steps
from kvclient._calls.claim_cursors import ClaimCursors
from kvclient._calls.cleanups import AsyncCleanups
from kvclient._calls.update_loop import ResultT
from kvclient._routing.operation import Operation
from kvclient._routing.regions import NO_REGION_OPTIONS, RegionOptions
from kvclient._routing.router import Topology
from kvclient._sessions.session import Session
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient._transport.connector import Connector
from kvclient._transport.loop_thread import CLOSED
from kvclient.bounds import Bounds
from kvclient.results import Metrics
from kvproto.tls import TLS


class AsyncConnection(AsyncConnectionBase):
    """Submits a client's operations in the running event loop, and connects on first use."""

    def __init__(
        self,
        seeds: tuple[str, ...],
        *,
        timeout_s: float,
        session: Session | None,
        bounds: Bounds,
        tls: TLS | None = None,
        regions: RegionOptions = NO_REGION_OPTIONS,
    ) -> None:
        self._tls = tls
        self._regions = regions
        self.timeout_s = timeout_s
        self.bounds = bounds
        self._seeds = seeds
        self._session = session
        self._names: responses.AckNames | None = None
        self._reset()
        survive(self)

    def _reset(self) -> None:
        """Reset to the unconnected state."""
        self._connecting = Connector(
            self._seeds,
            session=self._session,
            bounds=self.bounds,
            default_s=self.timeout_s,
            tls=self._tls,
            regions=self._regions,
        )
        self._loop: asyncio.AbstractEventLoop | None = None
        self._shared = SharedBatchState()
        self.claim_cursors = ClaimCursors()
        self.cleanups = AsyncCleanups()
        self._finalizer = weakref.finalize(self, in_this_process(self._connecting.lose))
        self._finalizer.atexit = False

    def renew(self) -> None:
        """In a forked child, drop the parent's connection. The next call reconnects in the child's
        event loop.
        """
        was_closed = self._connecting.is_closed
        leave(self._connecting, self.cleanups)
        self._start_over()
        self._connecting.is_closed = was_closed

    def reopen(self) -> None:
        """Let a closed client connect again."""
        notice_fork()
        if self._connecting.is_closed:
            self._start_over()

    def _start_over(self) -> None:
        self._finalizer.detach()
        self._reset()

    @property
    def is_closed(self) -> bool:
        """Whether the client has been closed."""
        return self._connecting.is_closed

    @property
    def cluster(self) -> ClusterConnection | None:
        """The cluster connection, or None before the client has connected."""
        return self._connecting.cluster

    @property
    def topology(self) -> Topology:
        """The current topology. Raises RuntimeError before the client has connected."""
        if self.cluster is None:
            raise RuntimeError("this client is not connected yet")
        return self.cluster.topology

    @property
    def region(self) -> str:
        """The region in use."""
        if self.cluster is None:
            raise RuntimeError("this client is not connected yet")
        return self.cluster.engine.router.region

    @property
    def metrics(self) -> Metrics:
        """The client's metrics, which are all zero until it has connected."""
        return self.cluster.engine.metrics if self.cluster else Metrics()

    def new_session(self, token: str | None) -> Session:
        """Return a new session, or resume one from `token`. The session is tied to this cluster on
        its first request.
        """
        return Session(token, bounds=self.bounds)

    async def _run(self, work: Work[ResultT], timeout_s: float) -> ResultT:
        return await work(*await self.connected(timeout_s))

    def _now(self) -> float:
        return self._loop_time()

    def _loop_time(self) -> float:
        return asyncio.get_running_loop().time()

    @property
    def max_skew_ms(self) -> int:
        """The cluster's `max_skew_ms`. The client must be connected."""
        assert self.cluster is not None
        return self.cluster.engine.clock.max_skew_ms

    def wall_ms(self) -> int:
        """Return the cluster's wall-clock time in ms since 1970. The client must be connected."""
        assert self.cluster is not None
        return self.cluster.engine.clock.wall_ms(asyncio.get_running_loop().time())

    def responder_ms(self) -> int:
        """Like `wall_ms`, but trust the latest response if the nodes' clocks have stepped."""
        assert self.cluster is not None
        return self.wall_ms() + self.cluster.engine.clock.unconfirmed_step_ms

    async def close(self) -> None:
        """Disconnect, if connected. Raises RuntimeError if called from another event loop."""
        notice_fork()
        await self.cleanups.close(self._connecting.close, self.timeout_s)

    @property
    def names(self) -> responses.AckNames:
        """The cache that decodes which nodes acknowledged a write, for the current topology."""
        names, cluster = self._names, self._connecting.cluster
        if names is None or cluster is None or names.topology is not cluster.engine.router.topology:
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
        """Submit one operation in a session, and wait until it has finished.

        With `as_stored`, the value is written or returned exactly as the nodes store it, so a
        chunked large value is not reassembled and nothing is escaped.
        """
        if operation.value and not as_stored:
            large_values.prepare(operation)
        timeout_s = self.timeout_s
        if timeout is not None:
            timeout_s = validation.timeout_seconds(timeout, timeout_s)
        loop = asyncio.get_running_loop()
        operation.deadline = loop.time() + timeout_s
        is_closed = self._connecting.is_closed
        if self._loop is not loop or is_closed:
            await self.connected(timeout_s)
        cluster = self._connecting.cluster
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
            # Break the reference cycle, which could keep a large value alive.
            operation.waiter = None
        if not (as_stored or operation.is_put) and large_values.is_marked(operation):
            await self.fill([operation], timeout)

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
            batch.cancel()
            raise

    async def connected(self, timeout_s: float) -> tuple[ClusterConnection, float]:
        """Connect if necessary. Return the cluster connection and the seconds left of `timeout_s`.

        Raises:
            Unavailable: No seed responded in time.
            RuntimeError: The client is closed or belongs to another event loop that is open.
        """
        notice_fork()
        if self._connecting.is_closed:
            raise RuntimeError(CLOSED)
        if self._connecting.has_outlived_its_loop:
            self._start_over()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        cluster = await self._connecting.until(deadline)
        self._loop = loop
        return cluster, max(LEAST_S, deadline - loop.time())
