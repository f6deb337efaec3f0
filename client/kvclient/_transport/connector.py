"""A client's first connection to its cluster: one attempt at a time, shared by all who wait for it.

Decides how long each waits. Laws: nobody waits beyond his own deadline; an attempt that nobody
waits for is given up; it all belongs to one event loop, whichever was first; after `close` there is
no connection, and none comes into being; one that was lost ends too.
Tests: tests/unit/client/transport/test_connector.py.
Source: docs/client.md.
Left out: finding the cluster, and all that comes after it (`cluster`).
"""

from __future__ import annotations

import asyncio
import threading
import warnings

from kvclient._routing.retry import WAS_CLOSED
from kvclient._sessions.session import Session
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient.bounds import Bounds
from kvclient.errors import Reply, Unavailable
from kvproto.tls import TLS

OTHER_LOOP = "this client belongs to another event loop; make one for each"
LOST = "an AsyncClient was lost without being closed: use `async with`, or await its `close`"


async def connect(
    seeds: tuple[str, ...],
    *,
    session: Session | None,
    bounds: Bounds,
    timeout_s: float,
    tls: TLS | None = None,
) -> ClusterConnection:
    """Return a connection. Raises: Unavailable, saying what was tried; Unauthenticated;
    InvalidRequest."""
    cluster = ClusterConnection(seeds, session=session, bounds=bounds, tls=tls)
    try:
        await cluster.connect(timeout_s)
    except BaseException:
        await cluster.close()
        raise
    return cluster


class Connector:
    """The connection of an AsyncClient, once somebody has needed it.

    Args:
        usual_s: time-out of calls that name none; no attempt is given up earlier while somebody
            waits, however little time the call had that began it.
    """

    def __init__(
        self,
        seeds: tuple[str, ...],
        *,
        session: Session | None,
        bounds: Bounds,
        usual_s: float,
        tls: TLS | None = None,
    ) -> None:
        self._tls = tls
        self.cluster: ClusterConnection | None = None
        self._seeds = seeds
        self._session = session
        self._bounds = bounds
        self._usual_s = usual_s
        self._attempt: asyncio.Task[None] | None = None
        self._beginning = threading.Lock()
        """Loops of several threads may want to make the first attempt."""
        self._ends_at = 0.0
        self._waiting = 0
        self.is_closed = False

    async def until(self, deadline: float) -> ClusterConnection:
        """Return the connection.

        Raises: as `connect` does; Unavailable when the time is over; RuntimeError in another loop.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        self._require_open()
        while self.cluster is None:
            attempt, ends_at = self._under_way(deadline)
            await self._wait_for(attempt, None if ends_at <= deadline else deadline - loop.time())
            self._require_open()
            if attempt.cancelled() or not attempt.done():
                raise too_late(self._seeds, loop.time() - began)
            error = attempt.exception()
            if error is not None and not ends_at <= loop.time() < deadline:
                raise error
        self._require_own(loop)
        return self.cluster

    async def close(self) -> None:
        """Disconnect, or never connect. Idempotent.

        Raises: RuntimeError in another loop, unless its own is closed: then there is nothing left.
        """
        home = self._home()
        if home is None or home.is_closed():
            self.is_closed = True
            return
        self._require_own(asyncio.get_running_loop())
        self.is_closed = True
        if self._attempt is not None:
            self._attempt.cancel()
            await asyncio.gather(self._attempt, return_exceptions=True)
        if self.cluster is not None:
            await self.cluster.close()

    def lose(self) -> None:
        """Disconnect, from whichever thread: nobody has the client any more who could close it."""
        cluster, home = self.cluster, self._home()
        if cluster is None or cluster.is_closed or home is None or home.is_closed():
            return
        home.call_soon_threadsafe(cluster.stop)
        warnings.warn(LOST, ResourceWarning, stacklevel=2)

    def _require_open(self) -> None:
        if self.is_closed:
            raise Unavailable(WAS_CLOSED)

    def _home(self) -> asyncio.AbstractEventLoop | None:
        """Return the loop in which there is a connection, or soon may be."""
        attempt = self._attempt
        if attempt is None or (attempt.done() and self.cluster is None):
            return None
        return attempt.get_loop()

    def _require_own(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._home() not in (None, loop):
            raise RuntimeError(OTHER_LOOP)

    def _under_way(self, deadline: float) -> tuple[asyncio.Task[None], float]:
        """Return the attempt that is under way, or a new one, and when it ends."""
        loop = asyncio.get_running_loop()
        with self._beginning:
            self._require_own(loop)
            if self._attempt is None or self._attempt.done():
                self._ends_at = max(deadline, loop.time() + self._usual_s)
                self._attempt = loop.create_task(self._connect(self._ends_at - loop.time()))
                # Those who wait hear of it; if there are none left, nobody needs to.
                self._attempt.add_done_callback(lambda task: task.cancelled() or task.exception())
            return self._attempt, self._ends_at

    async def _connect(self, timeout_s: float) -> None:
        self.cluster = await connect(
            self._seeds,
            session=self._session,
            bounds=self._bounds,
            timeout_s=timeout_s,
            tls=self._tls,
        )

    async def _wait_for(self, attempt: asyncio.Task[None], timeout_s: float | None) -> None:
        """Wait for the end of an attempt, or so long; the last to leave gives it up."""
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
    """Return the error of who waited in vain for an attempt that goes on."""
    replies = tuple(Reply(seed, "pending", round(after_s * 1000, 1)) for seed in seeds)
    tried = "; ".join(f"{reply.node}: {reply.answer}" for reply in replies)
    return Unavailable(f"no node of the cluster could be reached in time: {tried}", replies=replies)
