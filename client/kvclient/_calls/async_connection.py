"""The connection of an AsyncClient, which is opened on first use.

Invariants:

- A cancelled call leaves no state behind in the client.
- All keyspace handles, views and sessions of a client share one connection in each event loop.
- A forked child opens its own connection and leaves the parent's alone.
- A value that is stored in parts reaches the caller whole (see `large_values`).
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, field
from functools import partial

from kvclient._base.closed_loops import discard_tasks
from kvclient._base.forks import in_this_process, leave, notice_fork, survive
from kvclient._calls import responses, validation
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
from kvproto.transport.tls import TLS


@dataclass(slots=True)
class _LoopState:
    """The part of a client that belongs to one event loop."""

    connector: Connector
    batches: SharedBatchState = field(default_factory=SharedBatchState)
    cleanups: AsyncCleanups = field(default_factory=AsyncCleanups)
    is_entered: bool = False


_LoopStates = dict[asyncio.AbstractEventLoop | None, _LoopState]


def _drop_closed(states: _LoopStates) -> None:
    for ended in [each for each in [*states] if each and each.is_closed()]:
        discard_tasks(ended)
        states.pop(ended, None)


def _lose(states: _LoopStates) -> None:
    for state in states.values():
        state.connector.lose()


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
        self._is_closed = False
        self._reset()
        survive(self)

    def _reset(self) -> None:
        """Reset to the unconnected state."""
        self._states: _LoopStates = {}
        self._lock = threading.RLock()
        """Guards changes of `_states` and `_is_closed`, because each loop can have a thread."""
        self._latest: ClusterConnection | None = None
        self.claim_cursors = ClaimCursors()
        self._finalizer = weakref.finalize(self, in_this_process(partial(_lose, self._states)))
        self._finalizer.atexit = False
        # This finalizer also runs at exit.
        weakref.finalize(self, in_this_process(partial(_drop_closed, self._states)))

    def renew(self) -> None:
        """In a forked child, drop the parent's connections. The next call reconnects."""
        leave(self._states, self._latest)
        self._finalizer.detach()
        self._reset()

    def _state(self) -> _LoopState:
        """Return the state of the running loop. Creating it drops those of closed loops."""
        loop = asyncio.get_running_loop()
        with self._lock:
            state = self._states.get(loop)
            if state is None or (state.connector.is_closed and not self._is_closed):
                _drop_closed(self._states)
                connector = Connector(
                    self._seeds,
                    session=self._session,
                    bounds=self.bounds,
                    default_s=self.timeout_s,
                    tls=self._tls,
                    regions=self._regions,
                )
                connector.is_closed = self._is_closed
                state = self._states[loop] = _LoopState(connector)
            return state

    def enter(self) -> None:
        """Begin an `async with` block, which lets a closed client connect again."""
        notice_fork()
        with self._lock:
            self._is_closed = False
            self._state().is_entered = True

    @property
    def is_closed(self) -> bool:
        """Whether the client has been closed."""
        return self._is_closed

    @property
    def cleanups(self) -> AsyncCleanups:
        """The cleanup tasks of the running loop."""
        return self._state().cleanups

    @property
    def cluster(self) -> ClusterConnection | None:
        """The running loop's cluster connection, or else the latest one, if there is any."""
        state = self._states.get(asyncio._get_running_loop())  # noqa: SLF001
        return (state.connector.cluster if state else None) or self._latest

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

    def local_region(self, keyspace: str) -> str:
        """Return `Router.local_region`. The client must be connected."""
        assert self.cluster is not None
        return self.cluster.engine.router.local_region(keyspace)

    @property
    def max_skew_ms(self) -> int:
        """The cluster's `max_skew_ms`. The client must be connected."""
        assert self.cluster is not None
        return self.cluster.engine.clock.max_skew_ms

    def wall_ms(self) -> int:
        """Return the cluster's wall-clock time in ms since 1970. The client must be connected."""
        assert self.cluster is not None
        return self.cluster.engine.clock.wall_ms(self.cluster.closed.get_loop().time())

    def responder_ms(self) -> int:
        """Like `wall_ms`, but trust the latest response if the nodes' clocks have stepped."""
        assert self.cluster is not None
        return self.wall_ms() + self.cluster.engine.clock.unconfirmed_step_ms

    async def close(self, *, spares_entered: bool = False) -> None:
        """Disconnect in all event loops, and wait until the running one has done so.

        With `spares_entered`, only this loop disconnects while another is inside `async with`.
        """
        notice_fork()
        own = self._state()

        async def disconnect() -> None:
            with self._lock:
                own.is_entered = False
                others = [
                    state
                    for loop, state in self._states.items()
                    if state is not own and loop and not loop.is_closed()
                ]
                if not (spares_entered and any(state.is_entered for state in others)):
                    self._is_closed = True
                    for state in others:
                        state.is_entered = False
                        state.connector.close_soon()
            await own.connector.close()

        await own.cleanups.close(disconnect, self.timeout_s)

    @property
    def names(self) -> responses.AckNames:
        """The cache that decodes which nodes acknowledged a write, for the current topology."""
        names, cluster = self._names, self.cluster
        if names is None or cluster is None or names.topology is not cluster.engine.router.topology:
            names = self._names = responses.AckNames(self.topology, self.bounds)
        return names

    async def _submit(
        self, operation: Operation, timeout: float | None, session: Session | None
    ) -> None:
        timeout_s = self.timeout_s
        if timeout is not None:
            timeout_s = validation.timeout_seconds(timeout, timeout_s)
        loop = asyncio.get_running_loop()
        operation.deadline = loop.time() + timeout_s
        state = self._states.get(loop)
        cluster = None if state is None or state.connector.is_closed else state.connector.cluster
        if cluster is None:
            cluster, _ = await self.connected(timeout_s)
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

    async def _submit_parts(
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
            shared=self._state().batches,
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
            RuntimeError: The client is closed.
        """
        notice_fork()
        if self._is_closed:
            raise RuntimeError(CLOSED)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        cluster = self._latest = await self._state().connector.until(deadline)
        return cluster, max(LEAST_S, deadline - loop.time())
