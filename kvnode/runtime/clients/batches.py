"""Passes the executor's operations to the core, in batches that each have a session of their own.

Invariants:
- Every operation of a batch is answered exactly once, unless the batch is cancelled.
- Results are delivered as they arrive, so a slow operation does not delay the others.
- A session ends before the last results of its batch are delivered.

The core soon gives up a read or write that depends on suspected nodes, so that a client can try
another coordinator. The executor's callers have no other, and many cannot repeat a write of unknown
outcome. Such an operation is therefore submitted again until those nodes respond or are down, or
its deadline has passed. A repeated write keeps its id.

Peers close the links of a node that is paused. For a moment after it has resumed, operations that
lack a quorum are therefore submitted again too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Sequence
from typing import Any, Protocol

from kvnode.core.messages.events import (
    ClientGet,
    ClientOps,
    ClientWrite,
    ErrorCode,
    Failure,
    Outcome,
    Result,
    SessionId,
)
from kvnode.core.messages.scans import ClientList, ListResult
from kvnode.core.writes.conditional import Conditional
from kvnode.runtime.access.principals import CALLER
from kvnode.runtime.clients.requests import Caller
from kvnode.runtime.clients.validation import rejection
from kvnode.runtime.tracing import Tracing, conditional_name
from kvnode.runtime.watchdog import BACKLOG_S, CheckPause
from kvproto.formats.reasons import Reason
from kvproto.formats.traces import Trace

Op = ClientGet | ClientWrite | ClientList
OnResults = Callable[[list[Any]], None]
"""Receives some of a batch's results: a `ListResult` for a scan, and otherwise a `Result`."""

_RECONNECT_S = 0.02
_SPAN_NAMES = {ClientGet: "get", ClientWrite: "put", ClientList: "list"}


class BatchHost(Protocol):
    """The service that admits operations and routes their results (ClientService)."""

    @property
    def why_closed(self) -> str:
        """The reason why new operations are rejected, or "" if they are accepted."""

    def open_batch(self, batch: PendingBatch) -> SessionId:
        """Return a new session, whose results go to `batch`."""

    def begin(self, batch: PendingBatch, share: Hashable, ops: ClientOps) -> None:
        """Submit operations, and the batch's scans, in the session `ops.session`."""

    def forget(self, session: SessionId) -> None:
        """End a session."""

    def fail(self, exc: BaseException) -> None:
        """Stop the node because of a bug."""


class PendingBatch:
    """Operations that were submitted together, and have not all been answered."""

    def __init__(
        self,
        host: BatchHost,
        ops: Sequence[Op],
        on_results: OnResults,
        repeater: tuple[Submitter, Caller] | None = None,
    ) -> None:
        self._host, self._on_results, self._repeater = host, on_results, repeater
        self._given_up: dict[int, Failure] = {}
        """The latest failure of each operation that has been submitted again."""
        self._unanswered: dict[int, Op] = {}
        self._failure: Failure | None = None
        self.scans: list[ClientList] = []
        self.tracing: Tracing | None = None
        """Set if the batch has spans, which end with its session."""
        size = 0
        for op in ops:
            self._unanswered[op.id] = op
            if type(op) is ClientGet:
                size += len(op.key)
            elif type(op) is ClientWrite:
                size += len(op.key) + len(op.operation.value)
            elif type(op) is ClientList:
                self.scans.append(op)
        self.size = size
        """The approximate size of the operations in bytes."""
        self.held_bytes = 0
        """The bytes that the host has counted against its memory budget for this batch."""
        self.session = host.open_batch(self)

    def push(self, results: Sequence[Result | ListResult]) -> None:
        """Deliver results, and end the session once all have arrived."""
        unanswered = self._unanswered
        if Failure in map(type, results):
            results = self._without_repeated(results)
        fresh = [each for each in results if unanswered.pop(each.id, None)]
        if not fresh:
            return
        if self.tracing is not None:
            self._failure = self._failure or first_failure(fresh)
            if not unanswered:
                self.tracing.end_call(self.session, self._failure)
        on_results = self._on_results
        if not unanswered:
            self._end()
        on_results(fresh)

    def _without_repeated(
        self, results: Sequence[Result | ListResult]
    ) -> list[Result | ListResult]:
        """Submit the operations again that the core has given up early, and return the other
        results.
        """
        final: list[Result | ListResult] = []
        repeats: list[Op] = []
        is_rejoining = self._repeater is not None and self._repeater[0].check_pause() < BACKLOG_S
        for result in results:
            op = self._unanswered.get(result.id)
            if type(result) is not Failure or op is None:
                final.append(result)
            elif self._repeater and _may_repeat(op, result, is_rejoining=is_rejoining):
                if result.outcome is not Outcome.NOT_APPLIED:
                    self._given_up[op.id] = result
                repeats.append(op)
            elif result.outcome is Outcome.NOT_APPLIED or _is_read_timeout(op, result):
                # An earlier failure says more: that a write may be applied, or why a read waited.
                final.append(self._given_up.get(op.id, result))
            else:
                final.append(result)
        if repeats and is_rejoining:
            asyncio.get_running_loop().call_later(_RECONNECT_S, self._repeat, repeats)
        elif repeats:
            self._repeat(repeats)
        return final

    def _repeat(self, ops: list[Op]) -> None:
        if self._repeater and (ops := [op for op in ops if op.id in self._unanswered]):
            submitter, caller = self._repeater
            submitter.submit(ops, caller, (), self.push, is_repeat=True)

    def abort(self, why: str) -> None:
        """Fail the unanswered operations without waiting for the core, which may yet apply them."""
        self.push(
            [
                rejection(op, ErrorCode.UNAVAILABLE, why)
                if not isinstance(op, ClientWrite)
                else Failure(op.id, ErrorCode.UNCERTAIN, Outcome.UNCERTAIN, why, 0, ())
                for op in self._unanswered.values()
            ]
        )

    def cancel(self) -> None:
        """End the session without delivering further results. Writes may still be applied."""
        if self._unanswered:
            self._unanswered.clear()
            if self.tracing is not None:
                self.tracing.forget(self.session)
            self._end()

    def _end(self) -> None:
        # The receiver refers to this batch. Without the cycle, both are freed at once.
        del self._on_results
        self._host.forget(self.session)


class Submitter:
    """Starts batches of validated operations."""

    def __init__(self, host: BatchHost, tracing: Tracing, check_pause: CheckPause) -> None:
        self.check_pause = check_pause
        self._host = host
        self._tracing = tracing

    def submit(
        self,
        ops: Sequence[Op],
        caller: Caller,
        traces: Sequence[Trace],
        on_results: OnResults,
        *,
        is_repeat: bool = False,
    ) -> PendingBatch:
        """Pass operations to the core. `on_results` may be called before this method returns.

        Args:
            ops: At least one operation. Their ids must differ.
            caller: Determines the fair-queuing share, and the access to parts of large values.
            traces: Each of these gets a span for the batch.
            on_results: Receives the results.
            is_repeat: The operations belong to an earlier batch, which decides on further repeats.
        """
        batch = PendingBatch(self._host, ops, on_results, None if is_repeat else (self, caller))
        if why := self._host.why_closed:
            batch.push([rejection(op, ErrorCode.UNAVAILABLE, why) for op in ops])
            return batch
        if traces:
            # Only the first operation passes a trace context on to peers.
            batch.tracing, name = self._tracing, _span_name(ops[0])
            for number, trace in enumerate(traces, ops[0].id):
                self._tracing.begin(batch.session, number, name, trace)
        gets = [op for op in ops if type(op) is ClientGet]
        writes = [op for op in ops if type(op) is ClientWrite]
        token = CALLER.set(caller.principal)
        try:
            self._host.begin(batch, caller.share, ClientOps(batch.session, gets, writes))
        finally:
            CALLER.reset(token)
        return batch

    async def run(self, write: ClientWrite, caller: Caller) -> Result:
        """Pass one write to the core, and return its result."""
        done: asyncio.Future[Result] = asyncio.get_running_loop().create_future()

        def finish(results: list[Result]) -> None:
            if not done.cancelled():
                done.set_result(results[0])

        batch = self.submit([write], caller, caller.traces, finish)
        try:
            return await done
        finally:
            batch.cancel()


def first_failure(results: Sequence[object]) -> Failure | None:
    """Return the first failure among the results, if there is one."""
    return next((result for result in results if isinstance(result, Failure)), None)


def _may_repeat(op: Op, failure: Failure, *, is_rejoining: bool) -> bool:
    is_suspected = failure.reason is Reason.NOT_RESPONDING
    if isinstance(op, ClientWrite) and failure.outcome is Outcome.UNCERTAIN:
        return (is_suspected or is_rejoining) and op.operation.may_forward_twice
    if is_rejoining and failure.code is ErrorCode.UNAVAILABLE:
        return True
    return is_suspected and isinstance(op, ClientGet)


def _is_read_timeout(op: Op, failure: Failure) -> bool:
    return isinstance(op, ClientGet) and failure.code is ErrorCode.TIMEOUT


def _span_name(op: Op) -> str:
    if isinstance(op, ClientWrite) and isinstance(op.operation, Conditional):
        return conditional_name(op.operation.request.action)
    return _SPAN_NAMES[type(op)]
