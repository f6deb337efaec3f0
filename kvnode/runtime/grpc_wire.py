"""The node's gRPC server options, and method handlers that work on raw bytes.

Handlers parse their requests themselves. If a deserializer raised, grpc.aio would answer UNKNOWN
with a Python repr instead of INVALID_ARGUMENT.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Protocol

import grpc
from google.protobuf.message import DecodeError

from kvnode.core.constants import CALLS_PENDING_MAX
from kvnode.core.settings import Limits
from kvproto.formats.reasons import REASON_TRAILER, Reason
from kvproto.transport.http2 import CLUSTER_HEADER
from kvproto.transport.messages import MESSAGE_BYTES_MAX
from kvproto.transport.status import Code, StreamEnded

Options = list[tuple[str, Any]]

QUIET_MS = 60_000
"""A client that has sent nothing for this many milliseconds gets a keepalive ping."""
_BESIDE_BYTES = 1 << 20
"""The space allowed in a request in addition to its values, for keys, contexts and ids."""
_LONG_S = 86_400
_IDENTITY_ONLY = 1
"""Disables compression, because a small compressed message can expand to hundreds of MiB."""


def server_options(limits: Limits, *, quiet_ms: int = QUIET_MS) -> Options:
    """Return the options of a node's grpcio server.

    Args:
        limits: Sets the largest message, above which gRPC rejects it unread, and the number of
            streams per connection.
        quiet_ms: An idle client is pinged after this long. With gRPC's default of two hours, the
            streams of dead clients would count towards the limits for that long.
    """
    return [
        ("grpc.keepalive_time_ms", quiet_ms),
        ("grpc.http2.ping_timeout_ms", quiet_ms // 2),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.so_reuseport", 0),  # without this, a second node could bind the same port
        ("grpc.max_receive_message_length", _request_bytes_max(limits)),
        ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
        ("grpc.compression_enabled_algorithms_bitset", _IDENTITY_ONLY),
        ("grpc.max_concurrent_streams", limits.client_streams),
        ("grpc.http2.max_ping_strikes", 0),
        ("grpc.server.max_pending_requests", CALLS_PENDING_MAX),
        ("grpc.server.max_pending_requests_hard_limit", CALLS_PENDING_MAX),
        # A queued call ends at its own deadline, and not after gRPC's default of 30 s.
        ("grpc.server_max_unrequested_time_in_server", _LONG_S),
        # Keep gRPC from growing its flow-control window, which would let it buffer a thousand calls
        # before one is handled.
        ("grpc.http2.bdp_probe", 0),
    ]


def _request_bytes_max(limits: Limits) -> int:
    """Return the size limit of a request, which must fit a full frame, or a conditional write
    with its new value and its expected one.
    """
    return max(2 * limits.value_bytes, limits.frame_bytes) + _BESIDE_BYTES


OTHER_CLUSTER = "this node belongs to another cluster"


class Stream(Protocol):
    """The server side of a client's stream."""

    @property
    def is_writable(self) -> bool:
        """Whether a message can be sent now without waiting, by calling `write_nowait`."""

    def write_nowait(self, message: bytes) -> None:
        """Send a message without waiting."""

    async def read(self) -> bytes | None:
        """Return the next message, or None after the last. Raise StreamEnded if the stream
        broke.
        """

    async def read_each(self, handle: Callable[[bytes], object]) -> bool:
        """Pass each message to `handle`; see `kvproto.transport.stream.Stream.read_each`."""

    async def write(self, *messages: bytes) -> None:
        """Send messages; calls must not overlap. Raise StreamEnded if the stream broke."""


UnaryMethod = Callable[[bytes, "grpc.aio.ServicerContext[bytes, bytes]"], Awaitable[bytes]]
StreamMethod = Callable[[Stream], Awaitable[None]]
"""Serves one stream. It returns for the status OK, or raises StreamEnded for an error status."""
StreamRouter = Callable[[str, StreamMethod, Stream, Any], Awaitable[None]]
"""Serves a stream in place of its method. It gets the method's name, the method, the stream and the
call's gRPC context.
"""


class _Gone(StreamEnded):
    """The client has disconnected, so no status can be sent."""

    def __init__(self) -> None:
        super().__init__(Code.CANCELLED, "the client has disconnected")


class _Foreign:
    """Adapts a stream of the grpcio server to the `Stream` protocol."""

    is_writable = False
    """Always False: grpcio cannot send without waiting, because every write must be awaited."""

    def __init__(self, context: Any) -> None:
        self._context = context

    def write_nowait(self, message: bytes) -> None:
        raise NotImplementedError

    async def read(self) -> bytes | None:
        try:
            data = await self._context.read()
        except Exception as exc:
            raise _Gone from exc
        if data is grpc.aio.EOF:
            return None
        assert isinstance(data, bytes)
        return data

    async def read_each(self, handle: Callable[[bytes], object]) -> bool:
        while (data := await self.read()) is not None:
            if handle(data):
                return True
        return False

    async def write(self, *messages: bytes) -> None:
        try:
            for message in messages:
                await self._context.write(message)
        except Exception as exc:
            raise _Gone from exc


STATUS_CODES = {code.value[0]: code for code in grpc.StatusCode}


async def abort_call(
    context: Any, code: grpc.StatusCode, message: str, reason: Reason = Reason.OTHER
) -> None:
    """End a call of the grpcio server with a status and its reason. This always raises."""
    await context.abort(code, message, trailing_metadata=((REASON_TRAILER, reason.value),))


def _foreign(
    name: str, method: StreamMethod, router: StreamRouter | None
) -> Callable[[Any, Any], Awaitable[None]]:
    async def serve(_: Any, context: Any) -> None:
        try:
            with suppress(_Gone):
                stream = _Foreign(context)
                await (method(stream) if router is None else router(name, method, stream, context))
        except StreamEnded as ended:
            code, details, reason = ended.status
            await abort_call(context, STATUS_CODES[code], details, reason)

    return serve


def _for_cluster(method: UnaryMethod, cluster_id: Callable[[], bytes]) -> UnaryMethod:
    async def call(data: bytes, context: Any) -> bytes:
        for name, value in context.invocation_metadata() or ():
            if name == CLUSTER_HEADER and value != cluster_id().hex():
                # UNAVAILABLE, because the node that the caller wants is not at this address.
                await abort_call(
                    context, grpc.StatusCode.UNAVAILABLE, OTHER_CLUSTER, Reason.OTHER_CLUSTER
                )
        return await method(data, context)

    return call


def handlers(
    service: str,
    *,
    unary: Mapping[str, UnaryMethod] | None = None,
    streams: Mapping[str, StreamMethod] | None = None,
    cluster_id: Callable[[], bytes] | None = None,
    router: StreamRouter | None = None,
) -> grpc.GenericRpcHandler:
    """Return the handlers of a service.

    With `cluster_id`, the unary methods refuse calls that name another cluster in their metadata.
    """
    if unary and cluster_id is not None:
        unary = {name: _for_cluster(method, cluster_id) for name, method in unary.items()}
    methods: dict[str, Any] = {
        name: grpc.unary_unary_rpc_method_handler(method) for name, method in (unary or {}).items()
    } | {
        name: grpc.stream_stream_rpc_method_handler(_foreign(name, method, router))
        for name, method in (streams or {}).items()
    }
    return grpc.method_handlers_generic_handler(service, methods)


async def parsed(kind: Any, data: bytes, context: Any) -> Any:
    """Parse a protobuf message of type `kind`, or abort the call with INVALID_ARGUMENT."""
    try:
        return kind.FromString(data)
    except DecodeError:
        text = f"not a {kind.DESCRIPTOR.full_name}"
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, text)
