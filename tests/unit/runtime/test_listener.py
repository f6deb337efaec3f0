"""Tests of the node's port, which serves single-stream connections itself and relays the others to
grpcio's server.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import resource
import socket
import sys
from contextlib import ExitStack
from fcntl import ioctl
from pathlib import Path
from termios import FIONREAD
from typing import Any, cast
from unittest.mock import Mock

import grpc
import pytest

from kvnode.core.settings import Limits
from kvnode.runtime import listener as door_module
from kvnode.runtime.access import unauthenticated
from kvnode.runtime.grpc_wire import Stream, handlers, server_options
from kvnode.runtime.listener import Listener
from kvproto.transport import frames, http2
from kvproto.transport.status import Code, Status, StreamEnded
from kvproto.transport.stream import ClientEnd, ServerEnd, call_unary, dial
from tests.support.processes.nodes import free_base
from tests.unit.runtime.builders import run, until

pytestmark = pytest.mark.slow

TALK = "/test.Echo/Talk"
PATIENT_S = 20.0


class House:
    """A listener in front of a grpcio server. `async with` starts and stops both."""

    def __init__(self, address: str = "") -> None:
        self.address = address or f"127.0.0.1:{free_base(1)}"
        self.crashes: list[BaseException] = []
        self.is_own: list[bool] = []
        """For each stream served, whether the listener served it rather than grpcio's server."""
        self.ended = asyncio.Event()
        streams = {"Talk": self._talk}
        self._server = grpc.aio.server(options=server_options(Limits(client_streams=8)))
        method = handlers("test.Echo", unary={"Say": _say, "Much": _much}, streams=streams)
        self._server.add_generic_rpc_handlers((method,))
        self.listener = Listener(
            {TALK: self._talk},
            accept_redis=lambda transport, *_: transport.close(),
            behind=self._server.add_insecure_port("127.0.0.1:0"),
            quiet_s=60.0,
            on_crash=self.crashes.append,
        )

    async def __aenter__(self) -> House:
        await self._server.start()
        await self.listener.open(self.address)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.listener.close()
        await self._server.stop(None)

    async def dial(self, path: str = TALK) -> ClientEnd:
        return await dial(self.address, path, timeout_s=PATIENT_S, quiet_s=60.0)

    async def _talk(self, stream: Stream) -> None:
        self.is_own.append(isinstance(stream, ServerEnd))
        try:
            while (data := await stream.read()) is not None:
                if data == b"fill":
                    while not cast("ServerEnd", stream)._transport.get_write_buffer_size():
                        await stream.write(bytes(10_000))
                    return
                if data == b"refuse":
                    raise StreamEnded(Code.RESOURCE_EXHAUSTED, "no more")
                if data == b"bug":
                    raise KeyError(data)
                await stream.write(data)
        finally:
            self.ended.set()


async def _say(data: bytes, _: Any) -> bytes:
    return data


async def _much(_: bytes, __: Any) -> bytes:
    return bytes(40 << 20)


def unread(transport: asyncio.Transport) -> int:
    """Return how many bytes wait in the socket."""
    count = ioctl(transport.get_extra_info("socket").fileno(), FIONREAD, bytes(4))
    return int.from_bytes(count, sys.byteorder)


async def end_of(stream: ClientEnd) -> Status:
    """Read a stream to its end, and return its status."""
    try:
        while await stream.read() is not None:
            pass
    except StreamEnded as ended:
        return ended.status
    return Status(Code.OK, "")


async def test_listener_serves_a_single_stream_connection_itself() -> None:
    async with House() as house:
        stream = await house.dial()
        for message in (b"one", b"", bytes(3 << 20)):
            await stream.write(message)
            assert await stream.read() == message
        stream.cancel()
        await house.ended.wait()
        assert house.is_own == [True]


async def test_standard_grpc_clients_reach_streaming_and_unary_methods() -> None:
    async with House() as house, grpc.aio.insecure_channel(house.address) as channel:
        talk: Any = channel.stream_stream(TALK)
        calls = [talk() for _ in range(3)]  # over one connection
        for number, call in enumerate(calls):
            await call.write(bytes([number]) * (1 << 20))
        for number, call in enumerate(calls):
            assert await call.read() == bytes([number]) * (1 << 20)
            await call.done_writing()
            assert await call.code() is grpc.StatusCode.OK
        assert house.is_own == [False] * 3
        send: Any = channel.unary_unary("/test.Echo/Say")
        assert await send(b"\xff") == b"\xff"
        assert await call_unary(house.address, "/test.Echo/Say", b"x", timeout_s=PATIENT_S) == b"x"


async def test_error_status_reaches_both_kinds_of_client_unchanged() -> None:
    async with House() as house, grpc.aio.insecure_channel(house.address) as channel:
        stream = await house.dial()
        await stream.write(b"refuse")
        assert (await end_of(stream))[:2] == (8, "no more")
        talk: Any = channel.stream_stream(TALK)
        call = talk()
        await call.write(b"refuse")
        assert await call.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert await call.details() == "no more"


async def test_unknown_streaming_method_is_refused() -> None:
    async with House() as house:
        with pytest.raises(StreamEnded, match="unknown streaming method"):
            await (await house.dial("/test.Echo/Shout")).read()


async def test_exception_in_a_handler_is_reported_as_a_crash() -> None:
    async with House() as house:
        stream = await house.dial()
        await stream.write(b"bug")
        assert (await end_of(stream)).details == "internal error in the node"
        assert [type(crash) for crash in house.crashes] == [KeyError]


async def test_connection_with_an_incomplete_preface_times_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(unauthenticated, "DEADLINE_S", 0.05)
    async with House() as house:
        host, port = house.address.split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(frames.PREFACE[:5])
        with pytest.raises(ConnectionResetError):
            assert await reader.read() == b""
            raise ConnectionResetError
        writer.close()


def test_connections_are_refused_near_the_file_limit_and_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        async with House() as house:
            with monkeypatch.context() as patch:
                patch.setattr(resource, "getrlimit", lambda _: (8, 8))
                for _ in range(3):
                    with pytest.raises(StreamEnded, match="connect"):
                        await house.dial()
            await house.dial()

    with caplog.at_level(logging.ERROR, "kvnode"):
        run(test)
    (reported,) = caplog.messages
    assert reported.startswith("connections_refused")


async def test_relayed_connections_leave_file_descriptors_for_single_streams(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with House() as house:

        def limit(_: int) -> tuple[int, int]:
            """Return a limit of which the latest connection has reached half."""
            latest = [*house.listener._open][-1].get_extra_info("socket")
            return 2 * latest.fileno(), 2 * latest.fileno()

        monkeypatch.setattr(unauthenticated, "_connections_max", lambda: 8)
        monkeypatch.setattr(door_module, "_OWN_FILES", 1 << 20)
        monkeypatch.setattr(door_module, "_SPARE_FILES", 1)
        monkeypatch.setattr(resource, "getrlimit", limit)
        with pytest.raises(StreamEnded):
            await call_unary(house.address, "/test.Echo/Say", b"x", timeout_s=PATIENT_S)
        stream = await house.dial()
        await stream.write(b"one")
        assert await stream.read() == b"one"


@pytest.mark.parametrize(("limit", "store"), [(1_024, 256), (8_192, 2_048), (65_536, 16_384)])
async def test_connections_leave_the_store_all_the_files_that_it_may_open(
    monkeypatch: pytest.MonkeyPatch, limit: int, store: int
) -> None:
    async with House() as house:
        monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))
        house.listener.enter(Mock(), files=limit // 2)
        stream = await house.dial()
        await stream.write(b"one")
        assert await stream.read() == b"one"
        house.listener.enter(Mock(), files=limit // 2 - store)
        with pytest.raises(StreamEnded):
            await house.dial()


def highest_file() -> int:
    """Return this process's highest open file descriptor."""
    return max(int(file.name) for file in Path("/dev/fd").iterdir())


async def test_burst_of_relayed_connections_stays_within_the_file_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A relayed connection needs two more descriptors later, and they must be reserved when it is
    admitted.
    """
    hello = frames.PREFACE + frames.settings_frame({})
    # The number of connections grows with the files of earlier tests, and no other limit may apply.
    monkeypatch.setattr(unauthenticated, "CONNECTIONS_MAX", 1 << 20)
    async with House() as house:
        gc.collect()  # files that earlier tests have left
        before = highest_file() + 1
        # Counting the client's end, each connection uses two descriptors at first and four once
        # it is relayed. The limit lies between those two totals.
        coming, most = before + 50, 3 * before + 130
        host, _, port = house.address.rpartition(":")
        with ExitStack() as stack:
            clients = [socket.create_connection((host, int(port))) for _ in range(coming)]
            for client in clients:
                stack.enter_context(client)
            await until(lambda: len(house.listener._open) == coming)
            monkeypatch.setattr(door_module, "_OWN_FILES", 0)
            monkeypatch.setattr(door_module, "_SPARE_FILES", 0)
            # The store gets a share of a high limit, which depends on the files of earlier tests.
            monkeypatch.setattr(door_module, "_store_growth", lambda _: 0)
            monkeypatch.setattr(resource, "getrlimit", lambda _: (most, most))
            for client in clients:
                client.sendall(hello)
            await until(lambda: 1 not in house.listener._open.values())  # none is undecided
            assert most - 5 < sum(house.listener._open.values()) < most
        await until(lambda: not house.listener._open)


async def test_closing_the_listener_ends_its_streams_and_frees_the_port() -> None:
    async with House() as house:
        stream = await house.dial()
        await stream.write(b"one")
        await stream.read()
        with pytest.raises(OSError, match="in use"):
            await Listener(
                {},
                accept_redis=lambda transport, *_: transport.close(),
                behind=1,
                quiet_s=1.0,
                on_crash=print,
            ).open(house.address)
        await house.listener.close()
        assert (await end_of(stream)).code == 14
        again = Listener(
            {},
            accept_redis=lambda transport, *_: transport.close(),
            behind=1,
            quiet_s=1.0,
            on_crash=print,
        )
        await again.open(house.address)
        await again.close()


async def test_a_call_that_comes_while_the_node_stops_is_unavailable_and_not_cancelled() -> None:
    """A grpcio server would cancel the call, and a client cannot know whether to retry that."""
    async with House() as house, grpc.aio.insecure_channel(house.address) as channel:
        send: Any = channel.unary_unary("/test.Echo/Say")
        assert await send(b"x") == b"x"
        (near,) = house.listener._relays
        # The call must be sent before the client sees GOAWAY, and be read only afterwards.
        near.pause_reading()
        late = send(b"late" * 1000)
        await until(lambda: unread(near) > 4000)
        await house.listener.close()
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await late
        assert failed.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_calls_in_flight_finish_after_their_client_was_sent_away() -> None:
    """Both messages exceed the flow-control windows, so they need frames in both directions."""
    options = [("grpc.max_receive_message_length", -1), ("grpc.enable_retries", 0)]
    async with House() as house, grpc.aio.insecure_channel(house.address, options) as channel:
        say: Any = channel.unary_unary("/test.Echo/Say")
        much: Any = channel.unary_unary("/test.Echo/Much")
        await say(b"x")
        (near,) = house.listener._relays
        near.pause_reading()
        download = much(b"")
        await until(lambda: unread(near) > 20)
        upload = say(bytes(1 << 20))
        await until(lambda: unread(near) > 4000)
        near.resume_reading()
        await house.listener.send_away(PATIENT_S)
        await house.listener.deliver(PATIENT_S)
        await house.listener.close()
        assert (len(await upload), len(await download)) == (1 << 20, 40 << 20)


async def test_a_call_that_never_finishes_delays_a_stop_only_until_the_timeout() -> None:
    async with House() as house, grpc.aio.insecure_channel(house.address) as channel:
        talk: Any = channel.stream_stream(TALK)
        call = talk()
        await until(lambda: house.is_own)
        await house.listener.send_away(0.05)
        await house.listener.deliver(0.05)
        await house.listener.close()
        assert await call.code() is grpc.StatusCode.UNAVAILABLE


async def test_slow_client_receives_buffered_output_before_the_listener_closes() -> None:
    async with House() as house:
        stream = await house.dial()
        await stream.write(b"fill")
        await house.ended.wait()
        closing = asyncio.ensure_future(house.listener.close(grace_s=PATIENT_S))
        while (data := await stream.read()) is not None:
            assert data == bytes(10_000)
        await closing


async def test_client_that_never_reads_its_response_is_disconnected() -> None:
    requested = http2.Connection(is_single=False)
    requested.open_request("/test.Echo/Much", "here")
    requested.send(b"")
    requested.finish()
    async with House() as house:
        house.listener.quiet_s = 0.2
        host, _, port = house.address.rpartition(":")
        with socket.create_connection((host, int(port))) as client:
            client.sendall(b"".join(requested.out))
            await until(lambda: len(house.listener._open) == 2)  # both sides of the relay
            await until(lambda: not house.listener._open)


async def test_wildcard_address_accepts_ipv4_and_ipv6() -> None:
    port = free_base(1)
    async with House(f"[::]:{port}"):
        for host in ("127.0.0.1", "[::1]"):
            answer = await call_unary(f"{host}:{port}", "/test.Echo/Say", b"x", timeout_s=PATIENT_S)
            assert answer == b"x"


async def test_relay_loses_no_data_when_both_directions_are_busy() -> None:
    async with House() as house, grpc.aio.insecure_channel(house.address) as channel:
        talk: Any = channel.stream_stream(TALK)
        call = talk()
        messages = [bytes([number]) * (1 << 18) for number in range(64)]

        async def send() -> None:
            for message in messages:
                await call.write(message)

        saying = asyncio.ensure_future(send())
        for message in messages:
            assert await call.read() == message
        await saying
