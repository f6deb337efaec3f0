"""The gRPC server's options: no compression, bounded messages, and keepalive pings."""

from __future__ import annotations

import asyncio
import threading
from contextlib import ExitStack, closing
from typing import Any

import grpc
import pytest

from kvnode.core.settings import Limits
from kvnode.runtime.grpc_wire import Stream, handlers, server_options
from tests.support.processes.nodes import free_base


async def echo(data: bytes, context: Any) -> bytes:
    return data


async def echo_all(stream: Stream) -> None:
    while (data := await stream.read()) is not None:
        await stream.write(data)


def serve(port: int, streams: int = 4) -> grpc.aio.Server:
    server = grpc.aio.server(options=server_options(Limits(client_streams=streams)))
    method = handlers("test.Echo", unary={"Say": echo}, streams={"Talk": echo_all})
    server.add_generic_rpc_handlers((method,))
    assert server.add_insecure_port(f"127.0.0.1:{port}") == port
    return server


@pytest.mark.parametrize(("key", "count"), [("value_bytes", 2), ("frame_bytes", 1)])
def test_request_size_limit_fits_two_values_or_a_frame(key: str, count: int) -> None:
    limits, largest = Limits(**{key: 16 << 20}), count * (16 << 20)
    taken = dict(server_options(limits))["grpc.max_receive_message_length"]
    assert largest < taken <= largest + (1 << 20)


class Swallower:
    """A TCP proxy that silently drops all data once `swallows` is set."""

    def __init__(self, port: int) -> None:
        self.swallows = False
        self._port = port
        self._ways: list[asyncio.Task[None]] = []

    async def start(self, port: int) -> asyncio.Server:
        return await asyncio.start_server(self._join, "127.0.0.1", port)

    async def _join(self, near: asyncio.StreamReader, back: asyncio.StreamWriter) -> None:
        far, there = await asyncio.open_connection("127.0.0.1", self._port)
        for source, sink in ((near, there), (far, back)):
            self._ways.append(asyncio.create_task(self._carry(source, sink)))

    async def _carry(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with closing(sink):  # also if the test ends first
            while data := await source.read(1 << 16):
                if not self.swallows:
                    sink.write(data)


async def test_idle_stream_of_a_vanished_client_is_closed() -> None:
    port, front = free_base(1), free_base(1)
    ended = asyncio.Event()

    async def listen(stream: Stream) -> None:
        try:
            await echo_all(stream)
        finally:
            ended.set()

    server = grpc.aio.server(options=server_options(Limits(client_streams=4), quiet_ms=500))
    server.add_generic_rpc_handlers((handlers("test.Echo", streams={"Talk": listen}),))
    server.add_insecure_port(f"127.0.0.1:{port}")
    between = Swallower(port)
    await server.start()
    async with (
        await between.start(front),
        grpc.aio.insecure_channel(f"127.0.0.1:{front}") as channel,
    ):
        method: Any = channel.stream_stream("/test.Echo/Talk")
        call = method(wait_for_ready=True)
        await call.write(b"hello")
        assert await call.read() == b"hello"
        between.swallows = True
        await ended.wait()
    await server.stop(None)


async def test_handlers_take_and_give_bare_bytes() -> None:
    port = free_base(1)
    server = serve(port)
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        send: Any = channel.unary_unary("/test.Echo/Say")
        assert await send(b"\xff\x00") == b"\xff\x00"
        talk: Any = channel.stream_stream("/test.Echo/Talk")
        call = talk()
        await call.write(b"one")
        assert await call.read() == b"one"
    await server.stop(None)


@pytest.mark.slow
@pytest.mark.long
async def test_of_thousands_of_calls_at_a_time_none_is_cancelled() -> None:
    """By default, gRPC cancels some pending calls beyond 1,000, and all beyond 3,000."""
    port, count = free_base(1), 3_600
    server = serve(port, streams=count // 4)
    await server.start()
    options = [("grpc.use_local_subchannel_pool", 1)]
    has_ended = threading.Event()
    with ExitStack() as stack:
        calls = []
        for _ in range(4):
            channel = grpc.insecure_channel(f"127.0.0.1:{port}", options)
            send: Any = stack.enter_context(channel).unary_unary("/test.Echo/Say")
            calls += [send.future(b"%d" % number) for number in range(count // 4)]
        for call in calls:
            call.add_done_callback(lambda _: has_ended.set())
        # This loop is blocked and handles no call, so any call that ends now was cancelled.
        assert not has_ended.wait(2)
        await asyncio.to_thread(lambda: [call.result() for call in calls])
    await server.stop(None)


async def test_compressed_request_is_rejected() -> None:
    port = free_base(1)
    server = serve(port)
    await server.start()
    zipped = grpc.Compression.Gzip
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", compression=zipped) as channel:
        send: Any = channel.unary_unary("/test.Echo/Say")
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await send(bytes(1 << 20))
        assert failed.value.code() is grpc.StatusCode.UNIMPLEMENTED
    await server.stop(None)


async def test_a_second_server_cannot_take_the_port() -> None:
    port = free_base(1)
    server = serve(port)
    await server.start()
    with pytest.raises((RuntimeError, AssertionError)):
        serve(port)
    await server.stop(None)
