"""The unary calls of `kvnode.v1.KV`, for any language and for grpcurl. Each call is one task.

Invariants:
- All calls on one connection count as one client for fair queuing.
- A call whose deadline has passed is never started.
- Every failure is returned as a gRPC status, with the encoded `Failure` in the trailing metadata.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from typing import Any, Protocol

import grpc
from google.protobuf.message import DecodeError

from kvnode.core.messages import (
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
from kvnode.core.settings import Limits
from kvnode.core.versions.hlc import HybridClock, Timestamp
from kvnode.runtime.clients.codec import STATUSES, encode_detail, never_begun
from kvnode.runtime.clients.increments import Increments
from kvnode.runtime.clients.latencies import Latencies
from kvnode.runtime.clients.lists import ListCalls, encode_in_steps, writes_of
from kvnode.runtime.clients.rights.permits import list_for_caller
from kvnode.runtime.clients.validation import InvalidOperation, Validator, encode_failure, name_node
from kvnode.runtime.clock import now_us, wall_ms
from kvnode.runtime.grpc_wire import UnaryMethod, parsed
from kvnode.runtime.tracing import trace_of
from kvproto import kv_pb2
from kvproto.counter_writers import TOTAL_MAX, is_total
from kvproto.traces import Trace

Context = Any  # grpc.aio.ServicerContext, whose stubs do not allow raw bytes

_UNNAMED = bytes(16)
"""A placeholder write id, which is replaced before the write is submitted."""
_INT64_END = 1 << 63


class CallFailed(Exception):
    """Ends a unary call with a failure."""

    def __init__(self, why: Failure) -> None:
        super().__init__(why.message)
        self.why = why


class UnaryCall:
    """Collects the results of one unary call.

    If the call has several operations, its result is the first failure, or else the last result.
    """

    def __init__(self, owed: int = 1) -> None:
        self._owed = owed
        self._failure: Failure | None = None
        self.size = 0
        """The size of the request in bytes."""
        self.is_write = False
        self.result: asyncio.Future[Result] = asyncio.get_running_loop().create_future()

    def push(self, results: list[Result]) -> None:
        """Add results, and complete the call once all have arrived."""
        self._owed -= len(results)
        failures = (result for result in results if isinstance(result, Failure))
        self._failure = self._failure or next(failures, None)
        if self._owed <= 0 and not self.result.done():
            self.result.set_result(self._failure or results[-1])

    def turn_away(self, why: str) -> None:
        """Fail the call without waiting for the core, which may still apply a write."""
        code, outcome = ErrorCode.UNAVAILABLE, Outcome.NONE
        if self.is_write:
            code, outcome = ErrorCode.UNCERTAIN, Outcome.UNCERTAIN
        self._owed = 0
        self.push([never_begun(1, outcome, code, why)])


class CallHost(Protocol):
    """The service that a call belongs to."""

    @property
    def why_closed(self) -> str:
        """The reason why new operations are rejected, or "" if they are accepted."""

    def begin(self, call: UnaryCall, share: object, ops: ClientOps, size: int) -> SessionId:
        """Submit operations to the core in a new session, and return the session."""

    def forget(self, session: SessionId) -> None:
        """End a session."""

    def kept(self, result: Result, context: Context) -> Result:
        """Return the result to send. It counts against the memory budget until the call ends."""

    def fail(self, exc: BaseException) -> None:
        """Stop the node because of a bug."""


class UnaryCalls:
    """Implements the Get, Put, Delete, Increment, Touch, List and Restore calls."""

    def __init__(
        self,
        host: CallHost,
        validator: Validator,
        limits: Limits,
        clock: HybridClock,
        listings: ListCalls,
        latencies: Latencies,
    ) -> None:
        self._host = host
        self._listings = listings
        self._latencies = latencies
        self._validator = validator
        self._limits = limits
        self._clock = clock
        self._increments = Increments(self._begin_increment, clock, wall_ms, host.fail)

    def methods(self) -> dict[str, UnaryMethod]:
        """Return the handlers by name."""
        methods = {
            "Get": self._get,
            "Put": self._put,
            "Delete": self._delete,
            "Increment": self._increment,
            "Touch": self._touch,
            "List": self._list,
            "Restore": self._restore,
        }
        return {name: self._guarded(name.lower(), method) for name, method in methods.items()}

    def _guarded(self, operation: str, method: UnaryMethod) -> UnaryMethod:
        """Wrap a method to record its latency, return failures as a status, and stop the node on a
        bug.
        """

        async def call(data: bytes, context: Context) -> bytes:
            began = now_us()
            try:
                answer = await method(data, context)
            except CallFailed as failed:
                self._latencies.note(operation, began, failed.why.code)
                return await self._abort(failed.why, context)
            except grpc.aio.BaseError:
                raise  # the call was aborted, or the client has disconnected
            except Exception as exc:
                self._host.fail(exc)
                raise
            self._latencies.note(operation, began)
            return answer

        return call

    async def _get(self, data: bytes, context: Context) -> bytes:
        request = await parsed(kv_pb2.GetRequest, data, context)
        try:
            _refuse_late(context)
            get = self._validator.get(1, request, _timeout_ms(context, self._limits))
        except InvalidOperation as exc:
            raise refused(exc, Outcome.NONE) from exc
        result = await self._run(
            ClientOps(SessionId(0), (get,), ()), Outcome.NONE, context, len(data)
        )
        result = self._host.kept(result, context)
        if isinstance(result, Failure):
            raise CallFailed(result)
        assert isinstance(result, GetResult)
        response = kv_pb2.GetResponse(
            found=result.value is not None,
            value=result.value or b"",
            context=result.context,
            timestamp=result.timestamp,
            confidence=int(result.confidence),  # type: ignore[arg-type]
        )
        if result.detail is not None:
            limit = self._limits.explain_bytes
            detail = encode_detail(result.detail, result.confidence, self._validator, limit)
            response.detail.CopyFrom(detail)
        return response.SerializeToString()

    async def _list(self, data: bytes, context: Context) -> bytes:
        request = await parsed(kv_pb2.ListRequest, data, context)
        try:
            _refuse_late(context)
            asked = list_for_caller(self._validator, request, _timeout_ms(context, self._limits))
            if why := self._host.why_closed:
                raise InvalidOperation(why, ErrorCode.UNAVAILABLE)
        except InvalidOperation as exc:
            raise refused(exc, Outcome.NONE) from exc
        trace = trace_of(context.invocation_metadata())
        result = await self._latencies.tracing.step("list", trace, self._listings.page(asked))
        if isinstance(result, Failure):
            raise CallFailed(result)
        page = (await encode_in_steps(self._validator, asked, result)).SerializeToString()
        # The page counts against the memory budget like a value of the same size.
        kept = self._host.kept(GetResult(1, page, b"", 0, 0, None), context)
        if isinstance(kept, Failure):
            raise CallFailed(kept)
        return page

    async def _put(self, data: bytes, context: Context) -> bytes:
        return await self._write(await parsed(kv_pb2.PutRequest, data, context), context)

    async def _delete(self, data: bytes, context: Context) -> bytes:
        return await self._write(await parsed(kv_pb2.DeleteRequest, data, context), context)

    async def _increment(self, data: bytes, context: Context) -> bytes:
        asked = await parsed(kv_pb2.IncrementRequest, data, context)
        by = asked.by if asked.HasField("by") else 1
        # This node writes the increment as part of its running total for the counter, possibly
        # batched with other increments.
        entry = asked.entry if asked.HasField("entry") else None
        request = kv_pb2.PutRequest(
            keyspace=asked.keyspace,
            key=asked.key,
            entry=entry,
            value=b"%d" % by,
            w=asked.w,
            ttl_ms=asked.ttl_ms,
        )
        now_ms = wall_ms()
        try:
            _refuse_late(context)
            if why := self._host.why_closed:
                raise InvalidOperation(why, ErrorCode.UNAVAILABLE)
            if not is_total(request.value):
                raise InvalidOperation(
                    f"the absolute value of 'by' must be at most {TOTAL_MAX:,}, got {by:,}"
                )
            timeout_ms = _timeout_ms(context, self._limits)
            put = self._validator.put(
                1, request, timeout_ms, write_id=_UNNAMED, timestamp=now_ms << 16, begun_ms=now_ms,
                flags=kv_pb2.PUT_INCREMENT,
            )  # fmt: skip
        except InvalidOperation as exc:
            raise refused(exc, Outcome.NOT_APPLIED) from exc
        share, trace = ("unary", context.peer()), trace_of(context.invocation_metadata())
        result = await self._increments.add(put, by, share, trace)
        if isinstance(result, Failure):
            raise CallFailed(result)
        assert isinstance(result, PutResult)
        acked = [name_node(self._validator, node) for node in result.acked]
        value = max(-_INT64_END, min(int(result.number), _INT64_END - 1))
        return kv_pb2.IncrementResponse(value=value, acked_by=acked).SerializeToString()

    def _begin_increment(
        self, put: ClientWrite, share: object, traces: Sequence[Trace]
    ) -> asyncio.Future[Result]:
        call, tracing = UnaryCall(), self._latencies.tracing
        size = len(put.key) + len(put.operation.value)
        session = self._host.begin(call, share, ClientOps(SessionId(0), (), (put,)), size)
        # Of the batched increments, only the first one's trace is propagated to peers.
        for number, trace in enumerate(traces, put.id):
            tracing.begin(session, number, "put", trace)

        def done(answered: asyncio.Future[Result]) -> None:
            tracing.end_call(session, answered.result())
            self._host.forget(session)

        call.result.add_done_callback(done)
        return call.result

    async def _touch(self, data: bytes, context: Context) -> bytes:
        asked = await parsed(kv_pb2.TouchRequest, data, context)
        entry = asked.entry if asked.HasField("entry") else None
        request = kv_pb2.PutRequest(
            keyspace=asked.keyspace, key=asked.key, entry=entry, ttl_ms=asked.ttl_ms, w=asked.w
        )
        result, _ = await self._written(request, context, flags=kv_pb2.PUT_TOUCH)
        acked = [name_node(self._validator, node) for node in result.acked]
        is_found = result.number != b"0"
        return kv_pb2.TouchResponse(found=is_found, acked_by=acked).SerializeToString()

    async def _restore(self, data: bytes, context: Context) -> bytes:
        request = await parsed(kv_pb2.RestoreRequest, data, context)
        try:
            _refuse_late(context)
            timeout_ms = _timeout_ms(context, self._limits)
            puts, expired = writes_of(self._validator, request, timeout_ms, now_ms=wall_ms())
        except InvalidOperation as exc:
            raise refused(exc, Outcome.NOT_APPLIED) from exc
        if puts:
            ops = ClientOps(SessionId(0), (), puts)
            result = await self._run(ops, Outcome.NOT_APPLIED, context, len(data))
            if isinstance(result, Failure):
                raise CallFailed(result)
        return kv_pb2.RestoreResponse(expired=expired).SerializeToString()

    async def _write(
        self, request: kv_pb2.PutRequest | kv_pb2.DeleteRequest, context: Context
    ) -> bytes:
        result, stamp = await self._written(request, context)
        acked = [name_node(self._validator, node) for node in result.acked]
        return kv_pb2.PutResponse(
            context=result.context, timestamp=stamp, acked_by=acked
        ).SerializeToString()

    async def _written(
        self,
        request: kv_pb2.PutRequest | kv_pb2.DeleteRequest,
        context: Context,
        *,
        flags: int = 0,
    ) -> tuple[PutResult, int]:
        """Run a write, and return its result and timestamp.

        The caller may not supply a timestamp, so this node does the client library's job. If a
        plain put meets a concurrent version with a newer timestamp, it is repeated once with a
        timestamp above every write acknowledged before it began (restamping, in
        docs/internals/write-path.md). A failure of the repeat is uncertain, because the first
        attempt was applied.
        """
        stamp, write_id = request.timestamp, request.write_id or os.urandom(16)
        # A TTL starts at wall time, because this node's hybrid clock may be ahead. If the caller
        # gives a timestamp, the TTL starts there, so that all its attempts expire together.
        begun_ms = stamp >> 16 or wall_ms()
        size = request.ByteSize()
        try:
            _refuse_late(context)
        except InvalidOperation as exc:
            raise refused(exc, Outcome.NOT_APPLIED) from exc
        outcome = Outcome.NOT_APPLIED
        while True:
            stamp = stamp or self._clock.tick(wall_ms())
            timeout_ms = _timeout_ms(context, self._limits)
            try:
                put = self._validator.put(
                    1, request, timeout_ms, write_id=write_id, timestamp=stamp, begun_ms=begun_ms,
                    flags=flags,
                )  # fmt: skip
            except InvalidOperation as exc:
                raise refused(exc, outcome) from exc
            result = await self._run(ClientOps(SessionId(0), (), (put,)), outcome, context, size)
            if isinstance(result, Failure):
                if outcome is Outcome.UNCERTAIN:
                    result = result._replace(code=ErrorCode.UNCERTAIN, outcome=outcome)
                raise CallFailed(result)
            assert isinstance(result, PutResult)
            if not result.newer or request.timestamp or outcome is Outcome.UNCERTAIN:
                return result, stamp
            self._clock.observe(Timestamp(result.newer), wall_ms())
            stamp, write_id, outcome = 0, os.urandom(16), Outcome.UNCERTAIN

    async def _run(self, ops: ClientOps, outcome: Outcome, context: Context, size: int) -> Result:
        if why := self._host.why_closed:
            return never_begun(1, outcome, ErrorCode.UNAVAILABLE, why)
        call = UnaryCall(len(ops.gets) + len(ops.puts))
        # Fair queuing is per connection. Otherwise each unary call would get as large a share of
        # the node as a whole stream.
        session = self._host.begin(call, ("unary", context.peer()), ops, size)
        tracing = self._latencies.tracing
        tracing.on_unary_call(session, context.invocation_metadata(), ops)
        try:
            result = await call.result
            tracing.end_call(session, result)
            return result
        finally:
            tracing.forget(session)
            self._host.forget(session)

    async def _abort(self, why: Failure, context: Context) -> bytes:
        encoded = encode_failure(why, self._validator).SerializeToString()
        trailer = (("kvnode-failure-bin", encoded),)
        await context.abort(STATUSES[why.code], why.message, trailing_metadata=trailer)
        raise AssertionError  # abort raises


def refused(exc: InvalidOperation, outcome: Outcome) -> CallFailed:
    """Return the exception that ends a call with invalid input."""
    return CallFailed(never_begun(1, outcome, exc.code, str(exc)))


def _refuse_late(context: Context) -> None:
    """Raise InvalidOperation if the call's deadline has already passed."""
    remaining = context.time_remaining()
    # Compare in whole milliseconds, because gRPC sends an expired deadline as 1 ms.
    if remaining is not None and remaining < 0.001:
        raise InvalidOperation("the deadline has passed", ErrorCode.TIMEOUT)


def _timeout_ms(context: Context, limits: Limits) -> int:
    remaining = context.time_remaining()
    return limits.timeout_ms if remaining is None else max(1, int(min(remaining, 1e6) * 1_000))


def parse(kind: Any, data: bytes) -> Any:
    """Parse a protobuf message of type `kind`.

    Raises:
        InvalidOperation: The bytes are not such a message.
    """
    try:
        return kind.FromString(data)
    except DecodeError as exc:
        raise InvalidOperation(f"not a {kind.DESCRIPTOR.full_name}") from exc
