"""Passes the calls of stock gRPC clients from a node that cannot serve them to a healthy peer.

A stock channel leaves a node only when its connection fails, so it would stay on a node with a
stalled disk or a wrong clock. Closing the port to it is no solution, because a health check or an
operator's tool looks the same as such a client until its connection has been accepted.

Invariants:
- A call is forwarded at most once, and never after an uncertain outcome on this node.
- This node authenticates the caller, and the peer checks that user's permissions.
- A call stays in its region, so that `local` consistency keeps its meaning.
- If no peer can be reached, the caller gets this node's own refusal.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import quote

import grpc

from kvnode.runtime.access.principals import CALLER, FORWARDED_HEADER, encode_forwarded
from kvnode.runtime.grpc_wire import Stream, StreamMethod
from kvnode.runtime.waits import Waits
from kvproto.formats.reasons import REASON_TRAILER, decode_reason
from kvproto.text.address import split_address
from kvproto.transport.http2 import CLUSTER_HEADER
from kvproto.transport.messages import MESSAGE_BYTES_MAX
from kvproto.transport.resolver import resolve
from kvproto.transport.status import Code, StreamEnded
from kvproto.transport.tls import TLS, node_name

_FLUSH_S = 0.1
_CONNECT_S = 1.0
_PING_S = 5.0
"""A peer is pinged this often during a call, and the call fails if a ping takes as long."""
_TRACE_HEADERS = ("traceparent", "tracestate")
_READY, _FAILED = grpc.ChannelConnectivity.READY, grpc.ChannelConnectivity.TRANSIENT_FAILURE


class Target(NamedTuple):
    """A peer that can serve forwarded calls."""

    id: str
    address: str


class Forwarder:
    """Forwards the calls of one gRPC service.

    Args:
        service: The service's full name.
        why_sick: Returns why this node refuses requests that its peers could serve, or "".
        targets: Returns the healthy peers in this node's region.
        tls: This node's credentials, or None for plaintext.
    """

    def __init__(
        self,
        service: str,
        *,
        why_sick: Callable[[], str] = str,
        targets: Callable[[], Sequence[Target]] = tuple,
        tls: TLS | None = None,
    ) -> None:
        self._service, self._why_sick, self._targets, self._tls = service, why_sick, targets, tls
        self._channels: dict[Target, grpc.aio.Channel] = {}
        self._hosts: dict[Target, set[str]] = {}
        """The IP addresses with which each channel was opened."""
        self._local_streams, self._forwarded = Waits(), Waits()

    async def forward_call(self, method: str, request: bytes, context: Any) -> bytes | None:
        """Have a peer run a unary call that has failed here without any effect.

        Return the peer's response, or None if the call was not forwarded. If the peer fails the
        call, abort it with the peer's status.
        """
        if (channel := await self._channel_for(context)) is None:
            return None
        send: Any = channel.unary_unary(f"/{self._service}/{method}")
        try:
            async with self._forwarded.until_ended():
                response: bytes = await send(request, **_call_options(context))
                return response
        except grpc.aio.AioRpcError as error:
            trailers = tuple(error.trailing_metadata() or ())
            await context.abort(error.code(), error.details() or "", trailing_metadata=trailers)
        await context.abort(grpc.StatusCode.UNAVAILABLE, "this node is stopping")
        raise AssertionError("abort did not raise")

    async def serve_stream(
        self, method: str, serve: StreamMethod, stream: Stream, context: Any
    ) -> None:
        """Serve a stream with `serve`, or through a peer if this node is sick.

        Raises:
            StreamEnded: The stream has failed, or this node has fallen sick while serving it.
        """
        if not _may_forward(context):
            await serve(stream)
            return
        channel = await self._channel_for(context)
        if channel is None and self._why_sick():
            await serve(stream)  # The client learns the reason from the responses.
            return
        async with (self._local_streams if channel is None else self._forwarded).until_ended():
            if channel is None:
                await serve(stream)
            else:
                connect: Any = channel.stream_stream(f"/{self._service}/{method}")
                await _splice(stream, connect(**_call_options(context)))
            return
        raise StreamEnded(Code.UNAVAILABLE, self._why_sick() or "this node is stopping")

    def poll(self) -> None:
        """End the local streams if this node has fallen sick, so that clients open them again."""
        if self._why_sick() and self._targets():
            self._local_streams.end()
            self._local_streams = Waits()

    async def close(self) -> None:
        """End the forwarded calls, and close the connections to the peers."""
        self._forwarded.end()
        await asyncio.sleep(_FLUSH_S if self._channels else 0)  # The calls end first.
        while self._channels:
            await self._channels.popitem()[1].close()

    async def _channel_for(self, context: Any) -> grpc.aio.Channel | None:
        """Return a connected channel to a peer, or None if the call must stay on this node."""
        if not (self._why_sick() and _may_forward(context) and (targets := [*self._targets()])):
            return None
        # Connections are spread over the peers, and the calls of each stay together.
        first = hash(context.peer()) % len(targets)
        for target in targets[first:] + targets[:first]:
            # The name may not resolve, or a certificate may be unreadable, which raises an alarm.
            with suppress(OSError):
                if await _connects(channel := await self._channel_to(target)):
                    return channel
        return None

    async def _channel_to(self, target: Target) -> grpc.aio.Channel:
        """Return a peer's channel, or a new one if it has failed or the peer has moved.

        A new channel also reloads the certificates.
        """
        if (old := self._channels.get(target)) and old.get_state() is _READY:
            return old
        hosts = await resolve(split_address(target.address)[0], timeout_s=_CONNECT_S)
        old = self._channels.get(target)  # Another call may have replaced it meanwhile.
        if old and old.get_state() is not _FAILED and self._hosts[target] == set(hosts):
            return old
        channel = self._channels[target] = _open_channel(target, hosts, self._tls)
        self._hosts[target] = set(hosts)
        if old:
            await old.close()
        return channel


def _may_forward(context: Any) -> bool:
    """Return False for a forwarded call, and for one of kvclient, which chooses nodes itself."""
    names = {name for name, _ in context.invocation_metadata() or ()}
    return names.isdisjoint((FORWARDED_HEADER, CLUSTER_HEADER))


def _call_options(context: Any) -> dict[str, Any]:
    """Return the deadline and the metadata of a forwarded call, which has no password."""
    headers = [(x, value) for x, value in context.invocation_metadata() if x in _TRACE_HEADERS]
    headers.append((FORWARDED_HEADER, encode_forwarded(CALLER.get())))
    return {"timeout": context.time_remaining(), "metadata": headers}


def _grpc_uri(hosts: Sequence[str], port: int) -> str:
    """Return a gRPC target that lists IP addresses, so that gRPC makes no lookups of its own."""
    if not any(":" in host for host in hosts):
        return "ipv4:" + ",".join(f"{host}:{port}" for host in hosts)
    mapped = (quote(host, safe=":") if ":" in host else f"::ffff:{host}" for host in hosts)
    return "ipv6:" + ",".join(f"[{host}]:{port}" for host in mapped)


def _open_channel(target: Target, hosts: Sequence[str], tls: TLS | None) -> grpc.aio.Channel:
    uri = _grpc_uri(hosts, split_address(target.address)[1])
    options: list[tuple[str, Any]] = [
        ("grpc.enable_http_proxy", 0),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
        ("grpc.keepalive_time_ms", int(1_000 * _PING_S)),
        ("grpc.http2.ping_timeout_ms", int(1_000 * _PING_S)),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.http2.bdp_probe", 0),  # This bounds the buffers for a client that reads slowly.
    ]
    if tls is None:
        return grpc.aio.insecure_channel(uri, options)
    authority, certificate, key = (file.read_bytes() for file in tls.files)
    credentials = grpc.ssl_channel_credentials(authority, key, certificate)
    options.append(("grpc.ssl_target_name_override", node_name(target.id)))
    return grpc.aio.secure_channel(uri, credentials, options)


async def _connects(channel: grpc.aio.Channel) -> bool:
    """Return whether a channel is connected, after a short wait if necessary."""
    with suppress(TimeoutError, grpc.aio.UsageError):  # Another call may have closed the channel.
        async with asyncio.timeout(_CONNECT_S):
            while (state := channel.get_state(try_to_connect=True)) not in (_READY, _FAILED):
                if state is grpc.ChannelConnectivity.SHUTDOWN:
                    return False
                await channel.wait_for_state_change(state)
            return state is _READY
    return False


async def _splice(stream: Stream, call: Any) -> None:
    """Copy messages between a client's stream and a call to a peer, until the peer ends the call.

    Raises:
        StreamEnded: The peer's status is an error, or the client has disconnected.
    """

    async def send_requests() -> None:
        # If the peer has ended the call, the reader of the responses reports why.
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            try:
                while (request := await stream.read()) is not None:
                    await call.write(request)
                await call.done_writing()
            except StreamEnded:
                call.cancel()

    sender = asyncio.create_task(send_requests())
    try:
        async for response in call:
            await stream.write(response)
    except grpc.aio.AioRpcError as error:
        details, trailers = error.details() or "", dict(error.trailing_metadata() or ())
        reason = decode_reason(str(trailers.get(REASON_TRAILER, "")))
        raise StreamEnded(Code(error.code().value[0]), details, reason) from error
    finally:
        sender.cancel()
        call.cancel()
