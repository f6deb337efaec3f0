"""The connection of a Client: submits operations to the background thread and waits for them.

Invariants:

- A call returns or raises, even if the background thread has ended or is stuck.
- Closing is silent and idempotent, and happens automatically when the client is garbage-collected.
- A program can use its clients until it exits, and does not have to close them.
- A call connects if its process has no connection yet, as in a forked child.
- A value that is stored in parts reaches the caller whole (see `large_values`).
"""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial

from kvclient._base.forks import in_this_process, leave, notice_fork, survive
from kvclient._base.threads import Waiter
from kvclient._calls import responses, validation
from kvclient._calls.batches import Batch, BatchPart, SharedBatchState, steps
from kvclient._calls.claim_cursors import ClaimCursors
from kvclient._calls.cleanups import Cleanups
from kvclient._calls.connection_base import LEAST_S, ConnectionBase, Work
from kvclient._calls.update_loop import ResultT
from kvclient._routing.operation import Operation
from kvclient._routing.regions import NO_REGION_OPTIONS, RegionOptions
from kvclient._routing.retry import WAS_CLOSED
from kvclient._routing.router import Topology
from kvclient._sessions.session import Session
from kvclient._transport import loop_thread
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient._transport.connector import connect, too_late
from kvclient._transport.loop_thread import CLOSE_S, CLOSED, LoopThread
from kvclient.bounds import Bounds
from kvclient.errors import Unavailable
from kvclient.results import Metrics
from kvproto.process.real_time import monotonic
from kvproto.transport.tls import TLS


class Connection(ConnectionBase):
    """The connection that a Client shares with its keyspace handles, views and sessions."""

    thread: LoopThread
    cluster: ClusterConnection | None = None
    """None until the client has connected."""
    _closer: weakref.finalize[[], Connection] | None = None
    """Closes the connection. It is None while this process has none."""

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
        self._shared = SharedBatchState()
        self.claim_cursors = ClaimCursors()
        self.cleanups = Cleanups()
        self._is_closed = False
        self._connecting: dict[int, threading.Lock] = {}
        """A lock for each process id. It is created on first use, because gevent may patch a
        worker after the fork, and an older lock would block all greenlets.
        """
        survive(self)

    def close(self) -> None:
        """Disconnect. Idempotent."""
        notice_fork()
        self._is_closed = True
        closer, self._closer = self._closer, None
        if closer is not None:
            closer()

    def renew(self) -> None:
        """In a forked child, drop the parent's connection. The next call reconnects."""
        if self._closer is not None:
            leave(self.thread, self.cluster)
            self._closer.detach()
            self._closer = None
        self._shared = SharedBatchState()
        self.claim_cursors = ClaimCursors()

    @property
    def is_closed(self) -> bool:
        """Whether the client has been closed."""
        return self._is_closed

    def require_open(self) -> None:
        """Raise RuntimeError if the client is closed."""
        if self.is_closed:
            raise RuntimeError(CLOSED)

    def opened(self, timeout_s: float) -> float:
        """Connect if necessary, and return the seconds left of `timeout_s`.

        Raises:
            Unavailable: No seed responded in time.
            RuntimeError: The client is closed.
        """
        notice_fork()
        if self._closer is None and not self._is_closed:
            timeout_s = self._connect_once(timeout_s)
        self.require_open()
        return timeout_s

    def _connect_once(self, timeout_s: float) -> float:
        deadline = monotonic() + timeout_s
        connecting = self._connecting.setdefault(os.getpid(), threading.Lock())
        if not connecting.acquire(timeout=timeout_s):
            raise too_late(self._seeds, timeout_s)
        try:
            # Check again: another thread may have just connected.
            if self._closer is None and not self._is_closed:
                self._connect(max(LEAST_S, deadline - monotonic()))
        finally:
            connecting.release()
        return max(LEAST_S, deadline - monotonic())

    def _connect(self, timeout_s: float) -> None:
        thread = loop_thread.acquire()
        try:
            cluster = thread.call(
                connect(
                    self._seeds,
                    session=self._session,
                    bounds=self.bounds,
                    timeout_s=timeout_s,
                    tls=self._tls,
                    regions=self._regions,
                ),
                timeout_s,
                may_write=False,
            )
        except BaseException:
            loop_thread.release(thread)
            raise
        self.thread, self.cluster = thread, cluster
        closer = weakref.finalize(self, in_this_process(partial(_close, thread, cluster)))
        # Do not close at exit: a later atexit handler may still use the client.
        closer.atexit = False
        self._closer = closer
        if self._is_closed:  # Another thread has closed the client meanwhile.
            self.close()

    @property
    def _connected(self) -> ClusterConnection:
        """The cluster connection, which is opened if the client has never had one."""
        if self.cluster is None:
            self.opened(self.timeout_s)
        assert self.cluster is not None
        return self.cluster

    @property
    def topology(self) -> Topology:
        """The current topology."""
        return self._connected.topology

    @property
    def region(self) -> str:
        """The region in use."""
        return self._connected.engine.router.region

    @property
    def metrics(self) -> Metrics:
        """The client's metrics, such as its numbers of operations and retries."""
        return self.cluster.engine.metrics if self.cluster else Metrics()

    def new_session(self, token: str | None) -> Session:
        """Return a new or resumed session, which is bound to this cluster once it is known."""
        self.require_open()
        session = Session(token, bounds=self.bounds)
        if self.cluster is not None:
            self.cluster.bind(session)
        return session

    def _run(self, work: Work[ResultT], timeout_s: float) -> ResultT:
        left_s = self.opened(timeout_s)
        return self.thread.call(work(self._connected, left_s), left_s)

    def _now(self) -> float:
        return monotonic()

    def _loop_time(self) -> float:
        return monotonic()

    def local_region(self, keyspace: str) -> str:
        """Return `Router.local_region`. The client must be connected."""
        assert self.cluster is not None
        return self.cluster.engine.router.local_region(keyspace)

    @property
    def max_skew_ms(self) -> int:
        """The cluster's `max_skew_ms`."""
        return self._connected.engine.clock.max_skew_ms

    def wall_ms(self) -> int:
        """Return the cluster's wall-clock time in ms since 1970."""
        return self._connected.engine.clock.wall_ms(monotonic())

    def responder_ms(self) -> int:
        """Like `wall_ms`, but trust the latest response if the nodes' clocks have stepped."""
        return self.wall_ms() + self._connected.engine.clock.unconfirmed_step_ms

    @property
    def names(self) -> responses.AckNames:
        """The cache that decodes which nodes acknowledged a write, for the current topology."""
        names, cluster = self._names, self.cluster
        if names is None or cluster is None or names.topology is not cluster.engine.router.topology:
            names = self._names = responses.AckNames(self._connected.topology, self.bounds)
        return names

    def _submit(self, operation: Operation, timeout: float | None, session: Session | None) -> None:
        timeout_s = self.timeout_s
        if timeout is not None:
            timeout_s = validation.timeout_seconds(timeout, timeout_s)
        notice_fork()
        if self._closer is None:
            timeout_s = self.opened(timeout_s)
        thread, cluster = self.thread, self.cluster
        assert cluster is not None
        if session is not None and not session.is_bound:
            cluster.bind(session)
        operation.session = session
        operation.waiter = waiter = Waiter()
        operation.deadline = thread.loop.time() + timeout_s
        thread.run_and_wait(
            waiter,
            timeout_s,
            begin=partial(_begin, thread, cluster, operation),
            abandon=partial(cluster.engine.abandon, operation),
            may_write=operation.kind.is_write,
        )

    def _submit_parts(
        self, parts: Iterable[BatchPart], timeout: float | None, session: Session | None
    ) -> Iterator[BatchPart]:
        timeout_s = self.opened(validation.timeout_seconds(timeout, self.timeout_s))
        thread, loop = self.thread, self.thread.loop
        thread.require_other()
        if session is not None and not session.is_bound:
            self._connected.bind(session)
        ends_at = None if timeout is None else loop.time() + timeout_s
        batch = Batch(
            self._connected,
            loop,
            session=session,
            shared=self._shared,
            bounds=self.bounds,
            timeout_s=timeout_s,
            ends_at=ends_at,
        )

        has_begun = may_write = False

        def add(part: BatchPart) -> None:
            nonlocal has_begun, may_write
            may_write = may_write or any(each.kind.is_write for each in part.operations[:1])
            try:
                thread.post(partial(batch.add, part))
            except RuntimeError:
                if not has_begun:
                    raise
                for operation in part.operations:  # The client was closed during the batch.
                    operation.is_done, operation.error = True, Unavailable(WAS_CLOSED)
                part.left = 0
            has_begun = True

        try:
            for step in steps(parts, batch, add=add, bounds=self.bounds):
                if isinstance(step, BatchPart):
                    yield step
                elif not step():
                    waiter = Waiter()
                    begin = partial(batch.wake_when, step, waiter)
                    left_s = timeout_s if ends_at is None else max(LEAST_S, ends_at - loop.time())
                    try:
                        thread.run_and_wait(
                            waiter, left_s, begin=begin, abandon=batch.cancel, may_write=may_write
                        )
                    except RuntimeError:
                        # The event loop has stopped. It finishes all operations before it does, so
                        # raise only if the awaited condition is still false.
                        if not step():
                            raise
        except BaseException:
            # Cancel the batch. If the event loop has already stopped, there is nothing to cancel.
            with suppress(RuntimeError):
                thread.post(batch.cancel)
            raise


def _begin(thread: LoopThread, cluster: ClusterConnection, operation: Operation) -> None:
    """Start an operation, and send it at once unless those of other threads can join its frame."""
    if thread.has_submissions:
        cluster.submit(operation)
    else:
        cluster.writes.run_after(cluster.submit, operation)


def _close(thread: LoopThread, cluster: ClusterConnection) -> None:
    """Close the connection of a client that was closed or garbage-collected."""
    thread.finish(cluster.close(), timeout_s=CLOSE_S)
    loop_thread.release(thread)
