"""Request logic that the blocking and the asyncio connection share: timeouts, batches and scans."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, TypeAlias

from kvclient._base.background import async_sleep
from kvclient._base.forks import ForkAware
from kvclient._calls import large_values, validation
from kvclient._calls.batches import BatchPart, parts_of
from kvclient._calls.read_ahead import ReadAhead, fetch_page
from kvclient._calls.update_loop import ResultT, Steps, backoff_s, is_crowded_out
from kvclient._calls.validation import Key
from kvclient._routing.operation import Operation
from kvclient._routing.regions import RegionOptions
from kvclient._routing.router import Topology
from kvclient._sessions.session import Session
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient.bounds import Bounds
from kvproto import kv_pb2 as pb
from kvproto.transport.tls import TLS

LEAST_S = 0.001
"""The minimum timeout of a request in seconds, used when the call's deadline has nearly passed."""

Work: TypeAlias = Callable[[ClusterConnection, float], Coroutine[Any, Any, ResultT]]
"""A coroutine function that takes the cluster connection and the seconds left until the
deadline.
"""

OPTIONAL_SHARE = 0.25
"""The share of a call's remaining time that an optional step may take."""


def _unless_replaced(
    work: Work[ResultT], cluster: ClusterConnection, left_s: float
) -> Coroutine[Any, Any, ResultT]:
    if cluster.rejection.why:
        cluster.rejection.require_same_cluster()
    return work(cluster, left_s)


def _recreate(kind: type[Any], seeds: tuple[str, ...], settings: dict[str, Any]) -> Any:
    return kind(seeds, **settings)


class AsyncConnectionBase(ForkAware, ABC):
    """Base class of AsyncConnection, with the logic that is the same for blocking and asyncio
    calls.
    """

    timeout_s: float
    bounds: Bounds
    _seeds: tuple[str, ...]
    _tls: TLS | None
    _session: Session | None
    _regions: RegionOptions

    def __reduce__(self) -> tuple[Any, ...]:
        # Only the settings and the session are pickled. The copy connects on first use.
        settings = {
            "timeout_s": self.timeout_s,
            "session": self._session,
            "bounds": self.bounds,
            "tls": self._tls,
            "regions": self._regions,
        }
        return _recreate, (type(self), self._seeds, settings)

    @property
    @abstractmethod
    def is_closed(self) -> bool:
        """Whether the client has been closed."""

    def describe(self) -> str:
        """Return the seeds, the login without its password, and the state, for a `repr`."""
        words = [f"seeds={','.join(self._seeds)!r}"]
        if self._tls is not None:
            words.append("tls" if self._tls.user is None else f"tls user={self._tls.user!r}")
        return " ".join([*words, "closed"] if self.is_closed else words)

    @property
    @abstractmethod
    def topology(self) -> Topology:
        """The current topology."""

    @abstractmethod
    async def finish(
        self,
        operation: Operation,
        timeout: float | None,
        session: Session | None,
        *,
        as_stored: bool = False,
    ) -> None:
        """Submit one operation and wait until it has finished."""

    @abstractmethod
    def _finish_parts(
        self, parts: Iterable[BatchPart], timeout: float | None, session: Session | None
    ) -> AsyncIterator[BatchPart]:
        """Run a batch that is split into groups of operations (parts). Yield each finished part, in
        order.
        """

    @abstractmethod
    async def _run(self, work: Work[ResultT], timeout_s: float) -> ResultT:
        """Connect if necessary, and run `work` in the connection's event loop."""

    @abstractmethod
    def _now(self) -> float:
        """Return a monotonic time in seconds. It is valid even while there is no connection."""

    @abstractmethod
    def _loop_time(self) -> float:
        """Return the time of the connection's event loop, on which deadlines are based."""

    async def call(
        self,
        work: Work[ResultT],
        timeout: float | None,
        *,
        default_s: float | None = None,
        is_status: bool = False,
    ) -> ResultT:
        """Validate a timeout, run `work` with the time that remains, and return its result.

        If `timeout` is None, `default_s` applies, or else the client's timeout. Only a request
        with `is_status` still runs after the cluster was replaced.
        """
        timeout_s = validation.timeout_seconds(timeout, default_s or self.timeout_s)
        return await self._run(work if is_status else partial(_unless_replaced, work), timeout_s)

    async def finish_steps(
        self,
        steps: Steps[ResultT],
        timeout: float | None,
        session: Session | None,
        *,
        as_stored: bool = False,
    ) -> ResultT:
        """Run a generator's operations one by one within one timeout, and return its result."""
        began = self._now()
        until = began + validation.timeout_seconds(timeout, self.timeout_s)
        while True:
            try:
                operation = next(steps)
            except StopIteration as done:
                value: ResultT = done.value
                return value
            share = OPTIONAL_SHARE if operation.kind.is_optional else 1
            left_s = max(LEAST_S, share * (until - self._now()))
            await self.finish(operation, left_s, session, as_stored=as_stored)
            if is_crowded_out(operation):
                await async_sleep(backoff_s(self._now() - began, until - self._now()))

    async def page(
        self, request: pb.ListRequest, timeout: float | None, ahead: ReadAhead | None = None
    ) -> pb.ListResponse:
        """Return one page of a scan, or raise KVError. `ahead` also requests later pages."""
        return await self.call(partial(fetch_page, request, ahead), timeout)

    async def finish_all(
        self,
        operations: Iterable[tuple[Key, Operation]],
        timeout: float | None,
        session: Session | None,
    ) -> AsyncIterator[BatchPart]:
        """Run the operations of a batch, and yield its finished parts in order.

        If `timeout` is None, each operation has the client's timeout, counted from when it starts.
        """
        parts = large_values.prepared(parts_of(operations, self.bounds))
        async for part in self._finish_parts(parts, timeout, session):
            if any(map(large_values.is_marked, part.operations)):
                await self.fill(part.operations, timeout)
            yield part

    async def fill(self, operations: Sequence[Operation], timeout: float | None) -> None:
        """Fetch and assemble the chunks of any large values that these gets found.

        Such a get first returns only a manifest, which describes the chunks. The assembled value
        replaces it.
        """
        for gets in large_values.fill(operations, self.topology, self.bounds):
            left_s = None
            if timeout is not None:
                left_s = operations[0].deadline - self._loop_time()
                left_s = max(LEAST_S, left_s)
            await self.finish_all_stored(gets, left_s, None)

    async def stream_pieces(
        self, steps: Iterable[large_values.Step], timeout: float | None
    ) -> AsyncIterator[bytes]:
        """Yield the pieces of a value, and read its chunks as they are needed."""
        for step in steps:
            if isinstance(step, bytes):
                yield step
            else:
                await self.finish_all_stored(step, timeout, None)

    async def finish_all_stored(
        self, operations: Sequence[Operation], timeout: float | None, session: Session | None
    ) -> None:
        """Run a few operations as one batch, without escaping values or assembling chunked ones."""
        async for _ in self._finish_parts([BatchPart((), operations)], timeout, session):
            pass
