"""Makes a client's first connection to its cluster. All waiting callers share one attempt at a
time.

Invariants:
- No caller waits beyond its own deadline.
- An attempt is cancelled when no caller waits for it any more.
- After `close` there is no connection, and none is opened later.
- The connection of a client that is garbage-collected is closed too.
"""

from __future__ import annotations

import asyncio
import warnings
from contextlib import suppress

from kvclient._routing.regions import NO_REGION_OPTIONS, RegionOptions
from kvclient._routing.retry import WAS_CLOSED
from kvclient._sessions.session import Session
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient.bounds import Bounds
from kvclient.errors import Reply, Unavailable
from kvproto.formats.replica_answers import PENDING
from kvproto.transport.tls import TLS

LOST = (
    "an AsyncClient was garbage-collected without being closed: use `async with`, or await close()"
)


async def connect(
    seeds: tuple[str, ...],
    *,
    session: Session | None,
    bounds: Bounds,
    timeout_s: float,
    tls: TLS | None = None,
    regions: RegionOptions = NO_REGION_OPTIONS,
) -> ClusterConnection:
    """Connect to a cluster.

    Raises:
        Unavailable: No seed responded, or a node is too old. The message names the nodes.
        Unauthenticated: The nodes rejected the credentials.
        InvalidRequest: The session belongs to another cluster.
    """
    cluster = ClusterConnection(seeds, session=session, bounds=bounds, tls=tls, regions=regions)
    try:
        await cluster.connect(timeout_s)
    except BaseException:
        await cluster.close()
        raise
    return cluster


class Connector:
    """Opens the connection of an AsyncClient in one event loop, on first use.

    Args:
        default_s: The client's default timeout. While any caller waits, an attempt lasts at least
            this long, even if the call that started it had a shorter timeout.
    """

    def __init__(
        self,
        seeds: tuple[str, ...],
        *,
        session: Session | None,
        bounds: Bounds,
        default_s: float,
        tls: TLS | None = None,
        regions: RegionOptions = NO_REGION_OPTIONS,
    ) -> None:
        self._tls = tls
        self._regions = regions
        self.cluster: ClusterConnection | None = None
        self._seeds = seeds
        self._session = session
        self._bounds = bounds
        self._default_s = default_s
        self._attempt: asyncio.Task[None] | None = None
        self._ends_at = 0.0
        self._waiting = 0
        self.is_closed = False

    async def until(self, deadline: float) -> ClusterConnection:
        """Return the connection, waiting until `deadline` for it to open.

        Raises:
            Unavailable: The deadline passed, or the client is closed.
            KVError: Any other error of `connect`.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        self._require_open()
        while self.cluster is None:
            attempt, ends_at = self._in_flight(deadline)
            await self._wait_for(attempt, None if ends_at <= deadline else deadline - loop.time())
            self._require_open()
            if attempt.cancelled() or not attempt.done():
                raise too_late(self._seeds, loop.time() - began)
            error = attempt.exception()
            if error is not None and not ends_at <= loop.time() < deadline:
                raise error
        return self.cluster

    async def close(self) -> None:
        """Disconnect, and prevent later connections. Idempotent."""
        self.is_closed = True
        if self._attempt is not None:
            self._attempt.cancel()
            await asyncio.gather(self._attempt, return_exceptions=True)
        if self.cluster is not None:
            await self.cluster.close()

    def close_soon(self) -> None:
        """Like `close`, but safe in any thread, and without waiting."""
        self.is_closed = True
        if (attempt := self._attempt) is not None:
            with suppress(RuntimeError):  # The loop has been closed, and the connection with it.
                attempt.get_loop().call_soon_threadsafe(self._stop, attempt)

    def _stop(self, attempt: asyncio.Task[None]) -> None:
        attempt.cancel()
        if self.cluster is not None:
            self.cluster.stop()

    def lose(self) -> None:
        """Disconnect a client that was garbage-collected without being closed. Safe in any
        thread.
        """
        cluster, attempt = self.cluster, self._attempt
        if cluster is None or self.is_closed or attempt is None or attempt.get_loop().is_closed():
            return
        self.close_soon()
        warnings.warn(LOST, ResourceWarning, stacklevel=2)

    def _require_open(self) -> None:
        if self.is_closed:
            raise Unavailable(WAS_CLOSED)

    def _in_flight(self, deadline: float) -> tuple[asyncio.Task[None], float]:
        """Return the running connection attempt and its deadline. Start an attempt if there is
        none.
        """
        loop = asyncio.get_running_loop()
        if self._attempt is None or self._attempt.done():
            self._ends_at = max(deadline, loop.time() + self._default_s)
            self._attempt = loop.create_task(self._connect(self._ends_at - loop.time()))
            # Retrieve the exception, so that asyncio does not log it if no caller is left.
            self._attempt.add_done_callback(lambda task: task.cancelled() or task.exception())
        return self._attempt, self._ends_at

    async def _connect(self, timeout_s: float) -> None:
        self.cluster = await connect(
            self._seeds,
            session=self._session,
            bounds=self._bounds,
            timeout_s=timeout_s,
            tls=self._tls,
            regions=self._regions,
        )

    async def _wait_for(self, attempt: asyncio.Task[None], timeout_s: float | None) -> None:
        """Wait for an attempt, up to the timeout. The last caller to stop waiting cancels it."""
        self._waiting += 1
        try:
            await asyncio.wait((attempt,), timeout=timeout_s)
        finally:
            self._waiting -= 1
            if not self._waiting and not attempt.done():
                self._attempt = None
                attempt.cancel()
                await asyncio.gather(attempt, return_exceptions=True)


def too_late(seeds: tuple[str, ...], after_s: float) -> Unavailable:
    """Return the error for a caller that timed out while the connection attempt continues."""
    replies = tuple(Reply(seed, PENDING, round(after_s * 1000, 1)) for seed in seeds)
    tried = "; ".join(f"{reply.node}: {reply.answer}" for reply in replies)
    return Unavailable(f"no node of the cluster could be reached in time: {tried}", replies=replies)
