"""The unary calls of `kvnode.v1.KV`, for clients in any language and for grpcurl.

Each handler converts its protobuf request for kvnode.runtime.clients.executor, and encodes the
result.

Invariants:
- All calls on one connection count as one client for fair queuing. Otherwise each call would get as
  large a share of the node as a whole stream.
- A call whose deadline has passed is never started.
- Every failure is returned as a gRPC status, with the encoded `Failure` in the trailing metadata.
- A call that a sick node has failed without effect goes to a peer (see `Forwarder`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Protocol

import grpc
from google.protobuf.message import DecodeError

from kvnode.core.messages.events import ErrorCode, Failure, GetResult, Outcome, Result
from kvnode.core.settings import Limits
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.operation import Operation
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import NO_SUCH_KEY, TYPED_KEY, Touch
from kvnode.runtime.access.principals import CALLER
from kvnode.runtime.clients.batches import first_failure
from kvnode.runtime.clients.codec import STATUSES, encode_detail
from kvnode.runtime.clients.conditional_codec import (
    decode_conditional,
    encode_decision,
    is_conditional_read,
)
from kvnode.runtime.clients.executor import Executor
from kvnode.runtime.clients.feed_codec import decode_changes, encode_changes
from kvnode.runtime.clients.feeds import FeedService
from kvnode.runtime.clients.forwarding import Forwarder
from kvnode.runtime.clients.latencies import Latencies
from kvnode.runtime.clients.lists import decode_scan, encode_page
from kvnode.runtime.clients.missing_keys import MissingKeys
from kvnode.runtime.clients.request_codec import encode_failure
from kvnode.runtime.clients.requests import (
    Caller,
    ConditionalCall,
    Decision,
    Read,
    Request,
    Response,
    ScanRequest,
    ScanResult,
    UnresolvedWrite,
    Write,
    WriteResult,
)
from kvnode.runtime.clients.restores import check_typed_writes, restored_writes
from kvnode.runtime.clients.validation import InvalidOperation, Validator, name_node, require_epoch
from kvnode.runtime.clock import now_us, wall_ms
from kvnode.runtime.grpc_wire import UnaryMethod, parsed
from kvnode.runtime.tracing import trace_of
from kvproto import kv_pb2
from kvproto.formats.conditional import Action, Verdict
from kvproto.formats.reasons import Reason

Context = Any  # grpc.aio.ServicerContext, whose stubs do not allow raw bytes

_INT64_END = 1 << 63
_DENIALS = (ErrorCode.UNAUTHENTICATED, ErrorCode.PERMISSION_DENIED)
_CONDITIONAL_SHARE = 0.9
"""The share of its caller's time that a conditional call may use. An uncertain outcome must arrive
before the deadline, because only its trailer has the write id that resolves it.
"""
_WAIT_SHARE = 0.9
"""The share of its caller's time for which a call of the change feed may wait."""


IsEmptied = Callable[[str, bytes], Awaitable[bool]]
"""Retires a keyspace's typed key if it has no members, and returns whether it has no type now."""


class CallFailed(Exception):
    """Ends a unary call with a failure."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.message)
        self.failure = failure


class CallHost(Protocol):
    """The service that the calls belong to (ClientService)."""

    feeds: FeedService
    forwarder: Forwarder
    is_emptied: IsEmptied | None

    def kept(self, result: Result, context: Context) -> Result:
        """Return the result to send. It counts against the memory budget until the call ends."""

    def fail(self, exc: BaseException) -> None:
        """Stop the node because of a bug."""


class UnaryCalls:
    """Implements the unary calls."""

    def __init__(
        self,
        host: CallHost,
        executor: Executor,
        validator: Validator,
        limits: Limits,
        latencies: Latencies,
    ) -> None:
        self._host = host
        self._executor = executor
        self._validator = validator
        self._limits = limits
        self._latencies = latencies

    def methods(self) -> dict[str, UnaryMethod]:
        """Return the handlers by name."""
        reads = {"Get": self._get, "List": self._list}
        writes = {
            "Put": self._put,
            "Delete": self._delete,
            "Increment": self._increment,
            "Touch": self._touch,
            "Restore": self._restore,
        }
        return {
            name: self._guarded(name, name.lower(), method, outcome)
            for methods, outcome in ((reads, Outcome.NONE), (writes, Outcome.NOT_APPLIED))
            for name, method in methods.items()
        } | {
            "Conditional": self._guarded_conditional(),
            "Changes": self._guarded("Changes", None, self._changes, Outcome.NONE),
        }

    def _guarded_conditional(self) -> UnaryMethod:
        """Return the handler of `Conditional`, whose reads and writes are recorded separately."""
        read = self._guarded("Conditional", "get_latest", self._conditional, Outcome.NONE)
        write = self._guarded("Conditional", "conditional", self._conditional, Outcome.NOT_APPLIED)

        async def call(data: bytes, context: Context) -> bytes:
            return await (read if is_conditional_read(data) else write)(data, context)

        return call

    def _guarded(
        self, name: str, operation: str | None, method: UnaryMethod, if_invalid: Outcome
    ) -> UnaryMethod:
        """Wrap a handler to record its latency, return failures as a status, and stop on a bug.

        `operation` is None for a call that waits on purpose, whose duration is no latency.
        """

        async def call(data: bytes, context: Context) -> bytes:
            began = now_us()
            try:
                # Compare in whole milliseconds, because gRPC sends an expired deadline as 1 ms.
                if (remaining := context.time_remaining()) is not None and remaining < 0.001:
                    raise InvalidOperation("the deadline has passed", ErrorCode.TIMEOUT)
                response = await method(data, context)
            except InvalidOperation as exc:
                failure = Failure(1, exc.code, if_invalid, str(exc), 0, (), exc.reason)
            except CallFailed as exc:
                failure = exc.failure
            except grpc.aio.BaseError:
                raise  # The call was aborted, or the client has disconnected.
            except Exception as exc:
                self._host.fail(exc)
                raise
            else:
                if operation:
                    self._latencies.note(operation, began)
                return response
            if failure.outcome is not Outcome.UNCERTAIN and failure.code not in _DENIALS:
                forwarded = await self._host.forwarder.forward_call(name, data, context)
                if forwarded is not None:
                    result = GetResult(1, forwarded, b"", 0, 0, None)
                    kept = self._host.kept(result, context)
                    # The response to a write is sent even if the memory budget is used up.
                    if not isinstance(kept, Failure) or if_invalid is not Outcome.NONE:
                        return forwarded
                    failure = kept
            if operation:
                self._latencies.note(operation, began, failure.code)
            message = encode_failure(failure, self._validator)
            if isinstance(failure, UnresolvedWrite):
                message.write_id, message.timestamp = failure.write_id, failure.timestamp
            trailer = (("kvnode-failure-bin", message.SerializeToString()),)
            await context.abort(STATUSES[failure.code], failure.message, trailing_metadata=trailer)
            raise AssertionError("abort did not raise")

        return call

    async def _get(self, data: bytes, context: Context) -> bytes:
        request = await parsed(kv_pb2.GetRequest, data, context)
        key, collection = _key_of(request)
        read = Read(
            request.keyspace,
            key,
            collection,
            request.r,
            request.context,
            request.explain,
            consistency=request.consistency,
        )
        (result,) = await self._execute([read], context)
        assert isinstance(result, GetResult)
        self._reserve_memory(result, context)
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
        scan = decode_scan(await parsed(kv_pb2.ListRequest, data, context))
        (result,) = await self._execute([scan], context)
        assert isinstance(result, ScanResult)
        page = (await encode_page(scan, result)).SerializeToString()
        # The page counts against the memory budget like a value of the same size.
        self._reserve_memory(GetResult(1, page, b"", 0, 0, None), context)
        return page

    async def _changes(self, data: bytes, context: Context) -> bytes:
        request = decode_changes(await parsed(kv_pb2.ChangesRequest, data, context))
        if total_ms := _timeout_ms(context, 1):
            wait_ms = min(request.wait_ms, int(_WAIT_SHARE * total_ms))
            request = request._replace(wait_ms=wait_ms, timeout_ms=total_ms - wait_ms)
        result = await self._host.feeds.poll(request, CALLER.get())
        if isinstance(result, Failure):
            raise CallFailed(result)
        page = await encode_changes(result)
        self._reserve_memory(GetResult(1, page, b"", 0, 0, None), context)
        return page

    async def _put(self, data: bytes, context: Context) -> bytes:
        request = await parsed(kv_pb2.PutRequest, data, context)
        put = Put(request.value, is_explicit=bool(request.context))
        return await self._overwrite(request, put, context, ttl_ms=request.ttl_ms)

    async def _delete(self, data: bytes, context: Context) -> bytes:
        request = await parsed(kv_pb2.DeleteRequest, data, context)
        return await self._overwrite(request, Delete(is_explicit=bool(request.context)), context)

    async def _increment(self, data: bytes, context: Context) -> bytes:
        request = await parsed(kv_pb2.IncrementRequest, data, context)
        increment = Increment(b"%d" % (request.by if request.HasField("by") else 1))
        result = await self._write(_write_of(request, increment, ttl_ms=request.ttl_ms), context)
        value = max(-_INT64_END, min(int(result.number), _INT64_END - 1))
        response = kv_pb2.IncrementResponse(value=value, acked_by=self._acked_by(result))
        return response.SerializeToString()

    async def _touch(self, data: bytes, context: Context) -> bytes:
        request, began_ms = await parsed(kv_pb2.TouchRequest, data, context), wall_ms()
        result = await self._write(_write_of(request, Touch(0), ttl_ms=request.ttl_ms), context)
        is_found = result.number != NO_SUCH_KEY.number
        if result.number == TYPED_KEY and await self._is_emptied(request.keyspace, request.key):
            # The key may also be gone because of this TTL.
            is_found = 0 < request.ttl_ms <= wall_ms() - began_ms
        response = kv_pb2.TouchResponse(found=is_found, acked_by=self._acked_by(result))
        return response.SerializeToString()

    async def _conditional(self, data: bytes, context: Context) -> bytes:
        message = await parsed(kv_pb2.ConditionalRequest, data, context)
        request, (key, collection) = decode_conditional(message), _key_of(message)
        identity = message.write_id or None, message.timestamp or None
        call = ConditionalCall(message.keyspace, key, request, collection, *identity)
        (result,) = await self._execute([call], context, time_share=_CONDITIONAL_SHARE)
        assert isinstance(result, Decision)
        found = GetResult(1, result.value, b"", 0, 0, None)
        if request.action is Action.READ:
            self._reserve_memory(found, context)
        elif result.verdict is not Verdict.WON and self._host.kept(found, context) is not found:
            result = result._replace(value=None, expires_ms=0)  # The verdict needs no memory.
        return encode_decision(result)

    async def _restore(self, data: bytes, context: Context) -> bytes:
        request = await parsed(kv_pb2.RestoreRequest, data, context)
        require_epoch(self._validator.topology, request.epoch)
        if request.HasField("missing"):
            execute, skew_ms = partial(self._results, context=context), self._limits.max_skew_ms
            call = MissingKeys(request, self._validator, execute, max_skew_ms=skew_ms)
            if isinstance(restored := await call.restore(), Failure):
                raise CallFailed(restored)
            return kv_pb2.RestoreResponse(restored=restored).SerializeToString()
        writes, expired = restored_writes(request, now_ms=wall_ms())
        check_typed_writes(writes, wall_ms() + self._limits.max_skew_ms)
        if request.region:
            writes = [write._replace(region=request.region) for write in writes]
        await self._execute(writes, context)
        return kv_pb2.RestoreResponse(expired=expired).SerializeToString()

    async def _overwrite(
        self,
        request: kv_pb2.PutRequest | kv_pb2.DeleteRequest,
        operation: Operation,
        context: Context,
        *,
        ttl_ms: int = 0,
    ) -> bytes:
        """Run a put or a delete, and return the encoded PutResponse."""
        write = _write_of(request, operation, ttl_ms=ttl_ms)._replace(
            context=request.context,
            write_id=request.write_id or None,
            timestamp=request.timestamp or None,
        )
        result = await self._write(write, context)
        return kv_pb2.PutResponse(
            context=result.context,
            timestamp=result.timestamp,
            acked_by=self._acked_by(result),
            weak=result.is_weak,
        ).SerializeToString()

    async def _write(self, write: Write, context: Context) -> WriteResult:
        (result,) = await self._execute([write], context)
        assert isinstance(result, WriteResult)
        return result

    async def _execute(
        self, requests: Sequence[Request], context: Context, *, time_share: float = 1
    ) -> list[Response]:
        """Run the requests of a call. Raise CallFailed if any of them fails."""
        results = await self._results(requests, context, time_share=time_share)
        failure = first_failure(results)
        if failure and failure.reason is Reason.WRONG_TYPE and len(requests) == 1:
            (request,) = requests
            assert not isinstance(request, ScanRequest)
            if await self._is_emptied(request.keyspace, request.key):
                results = await self._results(requests, context, time_share=time_share)
                failure = first_failure(results)
        if failure is not None:
            raise CallFailed(failure)
        return results

    async def _is_emptied(self, keyspace: str, key: bytes) -> bool:
        """Return whether a key that a call has found to have a type is absent after all."""
        is_emptied = self._host.is_emptied
        return is_emptied is not None and await is_emptied(keyspace or "default", key)

    async def _results(
        self, requests: Sequence[Request], context: Context, *, time_share: float = 1
    ) -> list[Response]:
        """Run the requests of a call, and return their results and failures."""
        trace = trace_of(context.invocation_metadata())
        caller = Caller(CALLER.get(), ("unary", context.peer()), trace)
        return await self._executor.execute(
            requests, caller, timeout_ms=_timeout_ms(context, time_share), require_all_valid=True
        )

    def _reserve_memory(self, result: GetResult, context: Context) -> None:
        """Count a result against the memory budget. Raise CallFailed if it does not fit."""
        if isinstance(kept := self._host.kept(result, context), Failure):
            raise CallFailed(kept)

    def _acked_by(self, result: WriteResult) -> list[str]:
        return [name_node(self._validator, node) for node in result.acked]


def _write_of(request: Any, operation: Operation, *, ttl_ms: int) -> Write:
    """Return a write with the fields that all write requests have."""
    key, collection = _key_of(request)
    return Write(
        request.keyspace,
        key,
        operation,
        collection,
        ttl_ms,
        request.w,
        consistency=request.consistency,
    )


def _key_of(request: Any) -> tuple[bytes, bytes]:
    """Return the key that a request names, and its collection or b""."""
    if not request.HasField("entry"):
        return request.key, b""
    if request.key:
        raise InvalidOperation("a request must name a key or an entry, not both")
    if not request.entry.collection:
        raise InvalidOperation("a collection entry requires a collection name")
    return request.entry.key, request.entry.collection


def _timeout_ms(context: Context, share: float) -> int:
    """Return a share of the time until the call's deadline, or 0 if it has none."""
    remaining = context.time_remaining()
    return 0 if remaining is None else max(1, int(min(share * remaining, 1e6) * 1_000))


def parse(kind: Any, data: bytes) -> Any:
    """Parse a protobuf message of type `kind`.

    Raises:
        InvalidOperation: The bytes are not such a message.
    """
    try:
        return kind.FromString(data)
    except DecodeError as exc:
        raise InvalidOperation(f"not a {kind.DESCRIPTOR.full_name}") from exc
