"""Request logic that the blocking and the asyncio connection share: timeouts, batches and scans."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, TypeAlias

from kvclient._base.background import async_sleep
from kvclient._base.forks import ForkAware
from kvclient._base.key_names import Name
from kvclient._calls import call_hook, emptied_keys, large_values, responses, validation
from kvclient._calls.batches import BatchPart, parts_of
from kvclient._calls.call_hook import AsyncHook, CallKind, OperationsCall, WorkCall
from kvclient._calls.pipeline import Pipeline
from kvclient._calls.read_ahead import ReadAhead, fetch_page
from kvclient._calls.scan_pages import rows_of_ranges
from kvclient._calls.update_loop import ResultT, Steps, backoff_s, is_crowded_out
from kvclient._calls.validation import Key
from kvclient._routing.operation import Operation
from kvclient._routing.regions import RegionOptions
from kvclient._routing.router import Topology
from kvclient._sessions.session import Session
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient.bounds import Bounds
from kvclient.errors import KVError, Unavailable, Uncertain
from kvclient.results import WriteResult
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


def _resent(write: Operation, convert: Callable[[Operation], ResultT]) -> Steps[ResultT]:
    yield (again := write.resumed())
    return convert(again)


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

    @property
    @abstractmethod
    def names(self) -> responses.AckNames:
        """The cache that decodes which nodes acknowledged a write."""

    @abstractmethod
    async def _submit(
        self, operation: Operation, timeout: float | None, session: Session | None
    ) -> None:
        """Submit one operation and wait until it has finished."""

    @abstractmethod
    def _submit_parts(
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

    # ---- the three kinds of request, each of which passes through the hook ----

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
        if (hook := call_hook.async_installed) is None or not call_hook.applies():
            await self._submit(operation, timeout, session)
        else:
            call = call_hook.of_operations(self, [operation], timeout, session)
            await hook(call, self._submit_only)
        if operation.error is not None:
            await self._repeat_if_emptied([operation], timeout, session)
        if not (as_stored or operation.is_put) and large_values.is_marked(operation):
            await self.fill([operation], timeout)

    async def _repeat_if_emptied(
        self, operations: Sequence[Operation], timeout: float | None, session: Session | None
    ) -> None:
        """Repeat the operations that have failed for the type of a key without members."""
        for refused in emptied_keys.refused_for_type(operations):
            replies = await self.retire_if_empty(refused, self._left_s(refused[0], timeout))
            left_s = self._left_s(refused[0], timeout)
            if repeats := emptied_keys.to_repeat(refused, replies):
                await self.finish_all_stored(repeats, left_s, session)

    async def retire_if_empty(
        self, operations: Sequence[Operation], timeout: float | None
    ) -> list[Any]:
        """Run `emptied_keys.retiring`, and return the reply or the error for each operation."""
        try:
            return await self.run_pipeline(emptied_keys.retiring(operations), timeout)
        except KVError as error:
            return [error for _ in operations]

    def _left_s(self, operation: Operation, timeout: float | None) -> float | None:
        """Return what a finished operation has left of its call's timeout, if the call has one."""
        return None if timeout is None else max(LEAST_S, operation.deadline - self._loop_time())

    async def _submit_only(self, call: OperationsCall) -> None:
        await self._submit(call.operations[0], call.timeout, call.session)

    def _finish_parts(
        self, parts: Iterable[BatchPart], timeout: float | None, session: Session | None
    ) -> AsyncIterator[BatchPart]:
        if (hook := call_hook.async_installed) is None or not call_hook.applies():
            return self._submit_parts(parts, timeout, session)
        return self._hook_parts(hook, [*parts], timeout, session)

    async def _hook_parts(
        self,
        hook: AsyncHook,
        parts: list[BatchPart],
        timeout: float | None,
        session: Session | None,
    ) -> AsyncIterator[BatchPart]:
        async def send(call: OperationsCall) -> None:
            chosen = {*call.operations}
            sent = [BatchPart((), [x for x in part.operations if x in chosen]) for part in parts]
            async for _ in self._submit_parts(sent, timeout, session):
                pass

        if operations := [each for part in parts for each in part.operations]:
            await hook(call_hook.of_operations(self, operations, timeout, session), send)
        while parts:
            yield parts.pop(0)

    async def call(
        self,
        work: Work[ResultT],
        timeout: float | None,
        *,
        name: str,
        kind: CallKind = CallKind.QUERY,
        keys: Sequence[Name] = (),
        may_block: bool = False,
        default_s: float | None = None,
        is_status: bool = False,
    ) -> ResultT:
        """Validate a timeout, run `work` with the time that remains, and return its result.

        If `timeout` is None, `default_s` applies, or else the client's timeout. Only a request
        with `is_status` still runs after the cluster was replaced. The other arguments describe
        the work to the hook.
        """
        timeout_s = validation.timeout_seconds(timeout, default_s or self.timeout_s)
        if (hook := call_hook.async_installed) is None or not call_hook.applies():
            return await self._start(work, timeout_s, is_status=is_status)
        call = WorkCall(
            name=name,
            keys=keys,
            kind=kind,
            connection=self,
            timeout=timeout_s,
            may_block=may_block,
            work=work,
        )
        result: ResultT = await hook(
            call, lambda sent: self._start(sent.work, timeout_s, is_status=is_status)
        )
        return result

    def _start(
        self, work: Work[ResultT], timeout_s: float, *, is_status: bool
    ) -> Awaitable[ResultT]:
        return self._run(work if is_status else partial(_unless_replaced, work), timeout_s)

    # ---- calls that are built from these ----

    def run_pipeline(self, pipeline: Pipeline, timeout: float | None) -> Awaitable[list[Any]]:
        """Run data commands, and return the reply or the KVError of each."""
        return self.call(
            pipeline.run,
            timeout,
            name="commands",
            kind=CallKind.WRITE if pipeline.written_keys else CallKind.READ,
            keys=pipeline.keys,
            may_block=pipeline.is_blocking,
        )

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

    def write_result(self, session: Session | None, write: Operation) -> WriteResult:
        """Return the result of a finished put or delete, or raise its error, as `result` does."""
        if write.error is None:
            return responses.write_of(write, self.names)
        return self.result(session, write, lambda each: responses.write_of(each, self.names))

    def result(
        self, session: Session | None, write: Operation, convert: Callable[[Operation], ResultT]
    ) -> ResultT:
        """Convert a finished write to its result. If that raises Uncertain, it can be resolved."""
        try:
            return convert(write)
        except Uncertain as error:
            self.make_resolvable(session, error, partial(_resent, write, convert))
            raise

    def make_resolvable(
        self, session: Session | None, error: Uncertain, remaining: Callable[[], Steps[Any]]
    ) -> None:
        """Make the error's `resolve` run the steps that complete its call."""
        error.resolver = partial(self._resolve, session, remaining, error.retry_safe)

    async def _resolve(
        self,
        session: Session | None,
        remaining: Callable[[], Steps[ResultT]],
        retry_safe: bool,
        timeout: float | None,
    ) -> ResultT:
        try:
            try:
                return await self.finish_steps(remaining(), timeout, session)
            except Unavailable as error:  # For example, a forked child could not connect.
                raise Uncertain(str(error), replies=error.replies) from error
        except Uncertain as error:
            error.retry_safe = retry_safe
            if error.resolver is None:
                self.make_resolvable(session, error, remaining)
            raise

    async def page(
        self, request: pb.ListRequest, timeout: float | None, ahead: ReadAhead | None = None
    ) -> pb.ListResponse:
        """Return one page of a scan, or raise KVError. `ahead` also requests later pages."""
        work, keys = partial(fetch_page, request, ahead), [request.collection or request.prefix]
        return await self.call(work, timeout, name="scan", kind=CallKind.SCAN, keys=keys)

    async def whole_ranges(
        self, requests: Sequence[pb.ListRequest], timeout: float | None
    ) -> list[list[pb.ListEntry]]:
        """Read short ranges of collections concurrently, each to its end, or raise KVError."""
        work, keys = partial(rows_of_ranges, requests), [each.collection for each in requests]
        return await self.call(work, timeout, name="scan", kind=CallKind.SCAN, keys=keys)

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
            await self._repeat_if_emptied(part.operations, timeout, session)
            if any(map(large_values.is_marked, part.operations)):
                await self.fill(part.operations, timeout)
            yield part

    async def fill(self, operations: Sequence[Operation], timeout: float | None) -> None:
        """Fetch and assemble the chunks of any large values that these gets found.

        Such a get first returns only a manifest, which describes the chunks. The assembled value
        replaces it.
        """
        for gets in large_values.fill(operations, self.topology, self.bounds):
            await self.finish_all_stored(gets, self._left_s(operations[0], timeout), None)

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
