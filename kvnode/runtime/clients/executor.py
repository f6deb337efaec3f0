"""The entry point for all reads, writes and scans that do not arrive on a client's stream.

The unary gRPC calls and the node's own jobs use it, and so should any further front end. `Executor`
does for these callers what the client library does for its users: it assigns write ids and
timestamps, converts TTLs to expiry times, keeps the totals of counters, and repeats a write that
met a newer timestamp. The operations pass through the same validation, permission checks and
admission control as those of a frame. Scans are limited by the core's scan coordinator instead.

Invariants:
- Every request gets exactly one result. A failure is a result, not an exception.
- A write is reported as not applied only if none of its attempts can have been applied.
- A request that fails is not retried. Its caller decides whether to try another node. The exception
  is a conditional call with an uncertain outcome (kvnode.runtime.clients.conditional_calls).
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Hashable, Sequence
from copy import copy
from typing import Any, Protocol

from kvnode.core.constants import WRITE_ID_BYTES
from kvnode.core.messages import (
    ClientGet,
    ClientOps,
    ClientWrite,
    ErrorCode,
    Failure,
    GetResult,
    Outcome,
    PutResult,
    Result,
    SessionId,
)
from kvnode.core.scan_messages import ClientList, ListResult
from kvnode.core.versions.hlc import HybridClock, Timestamp
from kvnode.core.writes.conditional import Conditional
from kvnode.core.writes.increment import Increment
from kvnode.runtime.access.principals import CALLER
from kvnode.runtime.clients.conditional_calls import ConditionalRunner
from kvnode.runtime.clients.increments import IncrementCombiner
from kvnode.runtime.clients.requests import (
    Caller,
    ConditionalCall,
    Decision,
    Read,
    Request,
    ScanRequest,
    ScanResult,
    Write,
    WriteResult,
)
from kvnode.runtime.clients.rights.permits import scan_for_caller
from kvnode.runtime.clients.scans import scan_result
from kvnode.runtime.clients.validation import InvalidOperation, Validator, has_expiry, rejection
from kvnode.runtime.clock import wall_ms
from kvnode.runtime.tracing import Tracing, conditional_name
from kvproto.conditional import Action
from kvproto.counter_writers import TOTAL_MAX, is_total
from kvproto.expiry import NEVER
from kvproto.timestamps import ms_of_hlc, should_restamp
from kvproto.traces import Trace

Response = GetResult | WriteResult | Decision | ScanResult | Failure
_Op = ClientGet | ClientWrite | ClientList
_Result = Result | ListResult | Decision
_SPAN_NAMES = {ClientGet: "get", ClientWrite: "put", ClientList: "list"}


class PendingBatch:
    """Collects the results of operations that were submitted together."""

    def __init__(self, ops: Sequence[_Op]) -> None:
        self.results: asyncio.Future[list[Any]] = asyncio.get_running_loop().create_future()
        """The results (a `ListResult` for a scan), in no particular order."""
        self.scans = [op for op in ops if isinstance(op, ClientList)]
        self.size = sum(map(_size, ops))
        """The approximate size of the operations in bytes."""
        self._unanswered = {op.id: op for op in ops}
        self._received: list[Result | ListResult] = []

    def push(self, results: Sequence[Result | ListResult]) -> None:
        """Add results, and complete the batch once all have arrived."""
        self._received += [each for each in results if self._unanswered.pop(each.id, None)]
        if not self._unanswered and not self.results.done():
            self.results.set_result(self._received)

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


class BatchHost(Protocol):
    """The service that admits operations and routes their results (ClientService)."""

    @property
    def why_closed(self) -> str:
        """The reason why new operations are rejected, or "" if they are accepted."""

    def begin(self, batch: PendingBatch, share: Hashable, ops: ClientOps) -> SessionId:
        """Submit operations and the batch's scans in a new session, and return the session."""

    def forget(self, session: SessionId) -> None:
        """End a session."""

    def fail(self, exc: BaseException) -> None:
        """Stop the node because of a bug."""


class Executor:
    """Runs reads, writes and scans with this node as their coordinator."""

    def __init__(
        self, host: BatchHost, validator: Validator, clock: HybridClock, tracing: Tracing
    ) -> None:
        self._host = host
        self._validator = validator
        self._clock = clock
        self._tracing = tracing
        self._increments = IncrementCombiner(self._submit, clock, wall_ms, host.fail)
        self._conditionals = ConditionalRunner(
            self._submit,
            new_timestamp=lambda: clock.tick(wall_ms()),
            now_us=validator.now_us,
            why_closed=lambda: host.why_closed,
        )

    async def execute(
        self,
        requests: Sequence[Request],
        caller: Caller,
        *,
        timeout_ms: int = 0,
        require_all_valid: bool = False,
    ) -> list[Response]:
        """Run a batch of requests, and return their results in the same order.

        The requests run concurrently, and each succeeds or fails on its own. A request that must
        see the effect of another belongs in a later batch. Writes that have already been submitted
        may still be applied after this call is cancelled.

        Args:
            requests: The reads, writes, conditional calls and scans.
            caller: Determines the permissions, the fair-queuing share and the trace.
            timeout_ms: The time for the whole batch. 0 means the node's default.
            require_all_valid: If any request is invalid or not permitted, run none of them, and
                return that failure for each.

        Returns:
            For each request a `Failure`, or else a `GetResult` for a read, a `WriteResult` for a
            write, a `Decision` for a conditional call and a `ScanResult` for a scan. The failure
            of a conditional write that may have taken effect is an `UnresolvedWrite`.
        """
        token = CALLER.set(caller.principal)
        try:
            ops = [self._prepare(op_id, each, timeout_ms) for op_id, each in enumerate(requests, 1)]
            invalid = [op for op in ops if isinstance(op, Failure)]
            if invalid and require_all_valid:
                return [invalid[0]] * len(requests)
            valid = {op.id: op for op in ops if not isinstance(op, Failure)}
            results = await self._run(requests, list(valid.values()), caller)
            await self._restamp(requests, valid, results, caller)
        finally:
            CALLER.reset(token)
        return [
            op if isinstance(op, Failure) else _response(self._validator, valid[op.id], results)
            for op in ops
        ]

    def _prepare(self, op_id: int, request: Request, timeout_ms: int) -> _Op | Failure:
        """Return the core's operation for a request, or the reason why it must not run."""
        try:
            if isinstance(request, Read):
                return self._validator.get(request, op_id=op_id, timeout_ms=timeout_ms)
            if isinstance(request, ScanRequest):
                return scan_for_caller(self._validator, op_id, request, timeout_ms)
            if isinstance(request, ConditionalCall):
                return self._prepare_write(op_id, _as_write(request), timeout_ms)
            return self._prepare_write(op_id, request, timeout_ms)
        except InvalidOperation as exc:
            outcome = Outcome.NOT_APPLIED if _is_write(request) else Outcome.NONE
            return Failure(op_id, exc.code, outcome, str(exc), 0, ())

    def _prepare_write(self, op_id: int, request: Write, timeout_ms: int) -> ClientWrite:
        validator, operation, now_ms = self._validator, copy(request.operation), wall_ms()
        keyspace = validator.keyspace(request.keyspace)
        if isinstance(operation, Increment) and not is_total(operation.value):
            amount = operation.value[:32].decode(errors="replace")
            raise InvalidOperation(
                f"the absolute value of 'by' must be at most {TOTAL_MAX:,}, got {amount}"
            )
        default_ttl_ms = 0 if operation.expires_ms else 1_000 * (keyspace.ttl_s or 0)
        if (ttl_ms := request.ttl_ms or default_ttl_ms) and has_expiry(operation):
            # A TTL starts at wall time, because the hybrid clock may be ahead. If the caller gives
            # a timestamp, the TTL starts there, so that all its attempts expire together.
            start_ms = ms_of_hlc(request.timestamp or 0) or now_ms
            operation.expires_ms = min(start_ms + ttl_ms, NEVER)  # type: ignore[misc]
        write_id = os.urandom(WRITE_ID_BYTES) if request.write_id is None else request.write_id
        timestamp = self._clock.tick(now_ms) if request.timestamp is None else request.timestamp
        write = validator.build_write(
            op_id, keyspace, request.key, request.collection, request.w,
            validator.deadline(timeout_ms), request.context, write_id, timestamp,
            request.generation, operation,
        )  # fmt: skip
        return validator.require_permission(write)

    async def _run(
        self, requests: Sequence[Request], ops: Sequence[_Op], caller: Caller
    ) -> dict[int, _Result]:
        """Run the operations, and return the results by operation id."""
        separate: dict[int, asyncio.Future[Any]] = {}
        others: list[_Op] = []
        for op in ops:
            request = requests[op.id - 1]
            if isinstance(op, ClientWrite) and isinstance(request, ConditionalCall):
                separate[op.id] = asyncio.create_task(self._conditionals.run(request, op, caller))
            elif isinstance(op, ClientWrite) and isinstance(op.operation, Increment):
                separate[op.id] = self._increments.add(op, caller)
            else:
                others.append(op)
        traces = () if caller.trace is None else (caller.trace,)
        try:
            received = await self._submit(others, caller.share, traces) if others else []
            results = {result.id: result for result in received}
            for op_id, future in separate.items():
                result = await future
                # A combined increment has the id of only one of its requests.
                is_combined = isinstance(requests[op_id - 1], Write)
                results[op_id] = result._replace(id=op_id) if is_combined else result
            return results
        finally:
            for future in separate.values():
                future.cancel()  # If this call was cancelled, queued increments and retries end.

    async def _restamp(
        self,
        requests: Sequence[Request],
        ops: dict[int, _Op],
        results: dict[int, _Result],
        caller: Caller,
    ) -> None:
        """Repeat the writes that met a newer version, and update them in `ops` and `results`.

        See restamping in docs/internals/write-path.md.
        """
        repeats = []
        for op_id, op in ops.items():
            request, result = requests[op_id - 1], results[op_id]
            if not (isinstance(request, Write) and isinstance(result, PutResult)):
                continue
            assert isinstance(op, ClientWrite)
            # A caller that supplies its own timestamp may be retrying.
            if should_restamp(
                result.newer,
                is_explicit=op.operation.is_explicit,
                is_first_attempt=request.timestamp is None,
            ):
                now_ms, write_id = wall_ms(), os.urandom(WRITE_ID_BYTES)
                self._clock.observe(Timestamp(result.newer), now_ms)
                ops[op_id] = op._replace(write_id=write_id, timestamp=self._clock.tick(now_ms))
                repeats.append(ops[op_id])
        if not repeats:
            return
        for op_id, result in (await self._run(requests, repeats, caller)).items():
            # Even if the repeat was rejected, the first attempt has been applied.
            results[op_id] = (
                result._replace(code=ErrorCode.UNCERTAIN, outcome=Outcome.UNCERTAIN)
                if isinstance(result, Failure)
                else result
            )

    def _submit(
        self, ops: Sequence[_Op], share: Hashable, traces: Sequence[Trace]
    ) -> asyncio.Future[list[Any]]:
        """Pass operations to the core in a session of their own, which ends with the future."""
        batch = PendingBatch(ops)
        if why := self._host.why_closed:
            batch.push([rejection(op, ErrorCode.UNAVAILABLE, why) for op in ops])
            return batch.results
        gets = [op for op in ops if isinstance(op, ClientGet)]
        writes = [op for op in ops if isinstance(op, ClientWrite)]
        session = self._host.begin(batch, share, ClientOps(SessionId(0), gets, writes))
        # Each trace gets a span. Only the first operation passes a trace context on to peers.
        name = _span_name(ops[0])
        for number, trace in enumerate(traces, ops[0].id):
            self._tracing.begin(session, number, name, trace)

        def end_session(done: asyncio.Future[list[Any]]) -> None:
            if traces and done.cancelled():
                self._tracing.forget(session)
            elif traces:
                self._tracing.end_call(session, first_failure(done.result()))
            self._host.forget(session)

        batch.results.add_done_callback(end_session)
        return batch.results


def first_failure(results: Sequence[object]) -> Failure | None:
    """Return the first failure among the results, if there is one."""
    return next((result for result in results if isinstance(result, Failure)), None)


def _as_write(call: ConditionalCall) -> Write:
    """Return a conditional call in the form that is validated.

    Raises:
        InvalidOperation: The fields that identify an attempt are incomplete.
    """
    if (call.write_id is None) != (call.timestamp is None):
        raise InvalidOperation("a conditional call needs both write_id and timestamp, or neither")
    if call.request.is_first and call.write_id is None:
        raise InvalidOperation("is_first requires a write_id and a timestamp")
    return Write(
        call.keyspace, call.key, Conditional.of(call.request), call.collection,
        write_id=call.write_id, timestamp=call.timestamp,
    )  # fmt: skip


def _is_write(request: Request) -> bool:
    if isinstance(request, ConditionalCall):
        return request.request.action is not Action.READ
    return isinstance(request, Write)


def _span_name(op: _Op) -> str:
    if isinstance(op, ClientWrite) and isinstance(op.operation, Conditional):
        return conditional_name(op.operation.request.action)
    return _SPAN_NAMES[type(op)]


def _response(validator: Validator, op: _Op, results: dict[int, _Result]) -> Response:
    result = results[op.id]
    if isinstance(result, GetResult | Decision | Failure):
        return result
    if isinstance(result, ListResult):
        assert isinstance(op, ClientList)
        return scan_result(validator, op, result)
    assert isinstance(op, ClientWrite)
    assert isinstance(result, PutResult)
    return WriteResult(result.context, op.timestamp, result.acked, result.number)


def _size(op: _Op) -> int:
    if isinstance(op, ClientList):
        return 0
    return len(op.key) + (len(op.operation.value) if isinstance(op, ClientWrite) else 0)
