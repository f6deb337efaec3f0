"""Tests of streams over real sockets, between two kvproto ends and against gRPC's own
implementation.

Socket tests run in both event loops, the node's and the client's. Tests that need time to pass set
the loop's clock.
"""

from __future__ import annotations

import asyncio
import math
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from struct import pack
from typing import Any, TypeAlias, cast

import grpc
import pytest
import uvloop

from kvproto.transport import frames, stream
from kvproto.transport.frames import Kind, frame
from kvproto.transport.headers import encode_headers
from kvproto.transport.status import Code, Status, StreamEnded, Unanswered
from kvproto.transport.stream import ClientEnd, ServerEnd, call_unary, dial
from tests.support.processes.nodes import free_base

Act: TypeAlias = Callable[[], Awaitable[None]]
Method: TypeAlias = Callable[[ServerEnd], Awaitable[None]]

MIB = 1 << 20
PATTERN = bytes(range(251)) * (30 * MIB // 251)
TEXT = "nö: 100% “sure” \U0001f600"
SETTINGS = frame(Kind.SETTINGS, 0, 0)
QUIET_S = 4.0
LIMIT_S = 20.0
OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
]


def run_in(factory: Callable[[], asyncio.AbstractEventLoop], act: Act) -> None:
    async def limited() -> None:
        async with asyncio.timeout(LIMIT_S):
            await act()

    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(limited())


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Callable[[Act], None]:
    """Run a test in its own event loop, with a timeout."""
    return lambda act: run_in(request.param, act)


async def until(question: Callable[[], object]) -> None:
    """Run the loop until the condition is true, or fail after a timeout."""
    deadline = time.monotonic() + LIMIT_S / 2
    while not question():
        assert time.monotonic() < deadline
        await asyncio.sleep(0)  # the loop's clock may stand still


async def turns() -> None:
    """Run all callbacks that are ready."""
    for _ in range(20):
        await asyncio.sleep(0)


class Clock:
    """Replaces the running loop's clock with one that the test sets."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        loop = asyncio.get_running_loop()
        self.now = float(math.ceil(loop.time()))
        monkeypatch.setattr(loop, "time", lambda: self.now)


# ---- test peers ----


class Entered(ServerEnd):
    """A server end that consumes the HTTP/2 preface itself, as a node's listener does."""

    def __init__(self, method: Method) -> None:
        super().__init__(quiet_s=QUIET_S)
        self._method = method
        self._preface = b""
        self.task: asyncio.Task[None]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.task = self._loop.create_task(self._serve())

    def data_received(self, data: bytes) -> None:
        missing = len(frames.PREFACE) - len(self._preface)
        self._preface += data[:missing]
        super().data_received(data[missing:])

    async def _serve(self) -> None:
        status = Status(Code.OK, "")
        try:
            await self.path()
            await self._method(self)
        except StreamEnded as ended:
            status = ended.status
        self.end(status)


@asynccontextmanager
async def served(method: Method) -> AsyncIterator[tuple[str, list[Entered]]]:
    """Serve `method`, and yield the address and the list of accepted streams."""
    ends: list[Entered] = []

    def enter() -> Entered:
        ends.append(Entered(method))
        return ends[-1]

    port = free_base(1)
    server = await asyncio.get_running_loop().create_server(enter, "127.0.0.1", port)
    try:
        yield f"127.0.0.1:{port}", ends
    finally:
        server.close()
        for end in ends:
            end.cancel()
            await end.task


class Parrot(asyncio.Protocol):
    """Sends fixed bytes to a client that connects, and accepts whatever it sends."""

    def __init__(self, word: bytes, *, is_brief: bool) -> None:
        self._word, self._is_brief = word, is_brief
        self.heard = b""
        self.is_over = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.transport.write(self._word)
        if self._is_brief:
            transport.close()

    def data_received(self, data: bytes) -> None:
        self.heard += data

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_over = True


@asynccontextmanager
async def parrot(word: bytes, *, is_brief: bool = False) -> AsyncIterator[tuple[str, Parrot]]:
    """Listen for one connection, and yield the address and its `Parrot`."""
    port, bird = free_base(1), Parrot(word, is_brief=is_brief)
    server = await asyncio.get_running_loop().create_server(lambda: bird, "127.0.0.1", port)
    try:
        yield f"127.0.0.1:{port}", bird
    finally:
        server.close()
        if not bird.is_over:  # asyncio cannot abort a transport that closed after draining.
            bird.transport.abort()
        await until(lambda: bird.is_over)


async def foreign_echo(_: Any, context: Any) -> None:
    while (message := await context.read()) is not grpc.aio.EOF:
        await context.write(message)


async def foreign_refusal(_: Any, context: Any) -> None:
    await context.write(b"before")
    await context.abort(grpc.StatusCode.FAILED_PRECONDITION, TEXT)


async def foreign_answer(request: bytes, context: Any) -> bytes:
    if request == b"time":
        return f"{context.time_remaining():.3f}".encode()
    if not request:
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, TEXT)
    return request * 2


@asynccontextmanager
async def foreign() -> AsyncIterator[str]:
    """Run gRPC's own server, and yield its address."""
    server = grpc.aio.server(options=OPTIONS)
    methods: dict[str, Any] = {
        "Echo": grpc.stream_stream_rpc_method_handler(foreign_echo),
        "Refuse": grpc.stream_stream_rpc_method_handler(foreign_refusal),
        "Answer": grpc.unary_unary_rpc_method_handler(foreign_answer),
    }
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test", methods),))
    address = f"127.0.0.1:{free_base(1)}"
    server.add_insecure_port(address)
    await server.start()
    try:
        yield address
    finally:
        await server.stop(None)


async def echo(end: ServerEnd) -> None:
    while (message := await end.read()) is not None:
        await end.write(message)


async def listen(end: ServerEnd) -> None:
    while await end.read() is not None:
        pass


async def call(address: str, method: str = "Echo") -> ClientEnd:
    return await dial(address, f"/test/{method}", timeout_s=10, quiet_s=QUIET_S)


async def ended(end: stream.Stream) -> Status:
    """Read until the stream fails, and return its status."""
    with pytest.raises(StreamEnded) as caught:
        while await end.read() is not None:
            pass
    return caught.value.status


# --- with gRPC's own server -----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 1, 70_000, MIB, 30 * MIB])
def test_messages_of_any_size_round_trip_through_a_grpc_server(
    run: Callable[[Act], None], size: int
) -> None:
    async def act() -> None:
        async with foreign() as address:
            client = await call(address)
            for wanted in (PATTERN[:size], b"next"):
                writing = asyncio.create_task(client.write(wanted))
                assert await client.read() == wanted
                await writing
            client.finish()
            assert await client.read() is None
            client.cancel()

    run(act)


def test_grpc_servers_error_arrives_after_its_messages(run: Callable[[Act], None]) -> None:
    async def act() -> None:
        async with foreign() as address:
            client = await call(address, "Refuse")
            assert await client.read() == b"before"
            refusal = Status(Code.FAILED_PRECONDITION, TEXT)
            assert await ended(client) == refusal
            with pytest.raises(StreamEnded, match="sure"):
                await client.write(b"after")
            with pytest.raises(StreamEnded, match="sure"):
                await client.ping()
            assert (await ended(await call(address, "Nothing"))).code == Code.UNIMPLEMENTED

    run(act)


def test_a_grpc_server_answers_pings(run: Callable[[Act], None]) -> None:
    async def act() -> None:
        async with foreign() as address:
            client = await call(address)
            await client.ping()
            await client.ping()
            client.cancel()

    run(act)


def test_unary_call_returns_a_response_or_raises_its_status(run: Callable[[Act], None]) -> None:
    async def act() -> None:
        async with foreign() as address:
            assert await call_unary(address, "/test/Answer", b"ab", timeout_s=10) == b"abab"
            assert 5 < float(await call_unary(address, "/test/Answer", b"time", timeout_s=10)) <= 10
            with pytest.raises(StreamEnded) as caught:
                await call_unary(address, "/test/Answer", b"", timeout_s=10)
            assert caught.value.status == Status(Code.INVALID_ARGUMENT, TEXT)
            assert not isinstance(caught.value, Unanswered)

    run(act)


def test_unary_call_sent_without_a_response_raises_unanswered(
    run: Callable[[Act], None],
) -> None:
    async def hang_up(end: ServerEnd) -> None:
        await end.read()
        end.cancel()

    async def act() -> None:
        async with served(hang_up) as (address, _):
            with pytest.raises(Unanswered) as caught:
                await call_unary(address, "/test/Answer", b"ab", timeout_s=10)
            assert caught.value.status.code == Code.UNAVAILABLE
        async with parrot(b"") as (address, _):  # no handshake, so no request was sent
            with pytest.raises(StreamEnded) as caught:
                await call_unary(address, "/test/Answer", b"ab", timeout_s=0.05)
            assert not isinstance(caught.value, Unanswered)
        with pytest.raises(StreamEnded) as caught:
            await call_unary(f"127.0.0.1:{free_base(1)}", "/test/Answer", b"ab", timeout_s=10)
        assert not isinstance(caught.value, Unanswered)

    run(act)


@pytest.mark.slow
def test_unary_call_times_out(run: Callable[[Act], None]) -> None:
    async def take(end: ServerEnd) -> None:
        await end.read()

    async def act() -> None:
        async with parrot(SETTINGS) as (address, _):
            with pytest.raises(Unanswered) as caught:
                await call_unary(address, "/test/Answer", b"ab", timeout_s=1)
            assert caught.value.status.code == Code.DEADLINE_EXCEEDED
        async with served(take) as (address, _):
            with pytest.raises(StreamEnded, match="without a response"):
                await call_unary(address, "/test/Answer", b"ab", timeout_s=10)

    run(act)


# --- with gRPC's own client -----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 1, 70_000, MIB, 30 * MIB])
def test_messages_of_any_size_round_trip_from_a_grpc_client(
    run: Callable[[Act], None], size: int
) -> None:
    async def act() -> None:
        async with (
            served(echo) as (address, ends),
            grpc.aio.insecure_channel(address, options=OPTIONS) as channel,
        ):
            opened: Any = channel.stream_stream("/test/Echo")
            client = opened()
            for wanted in (PATTERN[:size], b"next"):
                writing = asyncio.create_task(client.write(wanted))
                assert await client.read() == wanted
                await writing
            assert await ends[0].path() == "/test/Echo"
            await client.done_writing()
            assert await client.read() is grpc.aio.EOF
            assert await client.code() is grpc.StatusCode.OK

    run(act)


@pytest.mark.parametrize("has_spoken", [False, True])
def test_grpc_client_receives_an_error_status(run: Callable[[Act], None], has_spoken: bool) -> None:
    async def refuse(end: ServerEnd) -> None:
        if has_spoken:
            await end.write(b"before")
        raise StreamEnded(Code.FAILED_PRECONDITION, TEXT)

    async def act() -> None:
        async with (
            served(refuse) as (address, _),
            grpc.aio.insecure_channel(address, options=OPTIONS) as channel,
        ):
            opened: Any = channel.stream_stream("/test/Echo")
            client = opened()
            if has_spoken:
                assert await client.read() == b"before"
            assert await client.code() is grpc.StatusCode.FAILED_PRECONDITION
            assert await client.details() == TEXT

    run(act)


def test_server_notices_a_grpc_clients_cancellation(run: Callable[[Act], None]) -> None:
    async def act() -> None:
        async with (
            served(listen) as (address, ends),
            grpc.aio.insecure_channel(address, options=OPTIONS) as channel,
        ):
            opened: Any = channel.stream_stream("/test/Echo")
            client = opened()
            await client.write(b"a")
            client.cancel()
            await ends[0].task
            assert (await ended(ends[0])).code == Code.CANCELLED

    run(act)


# ---- unreachable servers ----


def test_refused_connection_fails_at_once(run: Callable[[Act], None]) -> None:
    async def act() -> None:
        with pytest.raises(StreamEnded, match="cannot connect") as caught:
            await call(f"127.0.0.1:{free_base(1)}")
        assert caught.value.status.code == Code.UNAVAILABLE

    run(act)


@pytest.mark.parametrize("name", ["node1..local", "n" * 64 + ".local"])
def test_malformed_host_name_fails_to_connect(run: Callable[[Act], None], name: str) -> None:
    async def act() -> None:
        with pytest.raises(StreamEnded, match="cannot connect") as caught:
            await call(f"{name}:7001")
        assert caught.value.status.code == Code.UNAVAILABLE

    run(act)


@pytest.mark.parametrize("is_silent", [True, False])
def test_dial_succeeds_if_one_address_of_a_host_responds(
    run: Callable[[Act], None], dns, is_silent: bool
) -> None:
    dns.hosts["nodes.test"] = ["127.0.0.2", "127.0.0.1"]

    async def act() -> None:
        async with served(echo) as (address, _):
            port = int(address.rpartition(":")[2])
            silent = socket.create_server(("127.0.0.2", port if is_silent else 0))
            client = await call(f"nodes.test:{port}")
            await client.write(b"one")
            assert await client.read() == b"one"
            client.cancel()
            silent.close()

    run(act)


def test_dial_fails_if_no_address_of_a_host_responds(run: Callable[[Act], None], dns) -> None:
    dns.hosts["nodes.test"] = ["127.0.0.2", "127.0.0.1"]

    async def act() -> None:
        with pytest.raises(StreamEnded, match="cannot connect") as caught:
            await call(f"nodes.test:{free_base(1)}")
        assert caught.value.status.code == Code.UNAVAILABLE

    run(act)


def test_the_timeout_of_dial_starts_after_the_lookup(run: Callable[[Act], None], dns) -> None:
    dns.hosts["slow.test"], dns.delay_s = ["127.0.0.1"], 0.6

    async def act() -> None:
        async with served(echo) as (address, _):
            named = address.replace("127.0.0.1", "slow.test")
            client = await dial(named, "/test/Echo", timeout_s=0.5, quiet_s=QUIET_S)
            await client.write(b"one")
            assert await client.read() == b"one"
            client.cancel()

    run(act)


def test_dial_times_out_if_the_server_accepts_but_sends_nothing(run: Callable[[Act], None]) -> None:
    async def act() -> None:
        port = free_base(1)
        with socket.create_server(("127.0.0.1", port)), pytest.raises(StreamEnded) as caught:
            await dial(f"127.0.0.1:{port}", "/test/Echo", timeout_s=0.05, quiet_s=QUIET_S)
        assert caught.value.status.code == Code.DEADLINE_EXCEEDED

    run(act)


@pytest.mark.parametrize(
    ("word", "code"),
    [(b"HTTP/1.1 400 Bad Request\r\n\r\n", Code.INTERNAL), (b"", Code.UNAVAILABLE)],
)
def test_dial_fails_if_the_server_does_not_speak_http2(
    run: Callable[[Act], None], word: bytes, code: int
) -> None:
    async def act() -> None:
        async with parrot(word, is_brief=True) as (address, _):
            with pytest.raises(StreamEnded) as caught:
                await call(address)
            assert caught.value.status.code == code

    run(act)


def test_cancelled_dial_leaves_no_connection(run: Callable[[Act], None]) -> None:
    async def act() -> None:
        async with parrot(b"") as (address, bird):
            dialling = asyncio.create_task(call(address))
            await until(lambda: bird.heard)
            dialling.cancel()
            await until(lambda: bird.is_over)
            with pytest.raises(asyncio.CancelledError):
                await dialling

    run(act)


def test_dial_cancelled_just_as_it_connects_leaves_no_timer(
    run: Callable[[Act], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leftover timer would later write to the closed connection, and log a traceback."""

    async def act() -> None:
        made: list[ClientEnd] = []
        connect = ClientEnd.connection_made

        def give_up(end: ClientEnd, transport: asyncio.BaseTransport) -> None:
            connect(end, transport)
            made.append(end)
            dialling.cancel()

        monkeypatch.setattr(ClientEnd, "connection_made", give_up)
        async with parrot(b"") as (address, _):
            dialling = asyncio.create_task(call(address))
            with pytest.raises(asyncio.CancelledError):
                await dialling
            (end,) = made
            assert end._timer is not None
            assert end._timer.cancelled()
            assert (await ended(end)).code == Code.UNAVAILABLE

    run(act)


# ---- slow and silent peers ----


@pytest.mark.slow
def test_slow_reader_applies_backpressure_to_the_writer(run: Callable[[Act], None]) -> None:
    count, size, written = 1_000, 65_536, 0

    async def write(end: ServerEnd) -> None:
        nonlocal written
        for _ in range(count):
            await end.write(PATTERN[:size])
            written += 1

    async def act() -> None:
        async with served(write) as (address, ends):
            client = await call(address)
            await until(lambda: client._is_paused and ends[0]._is_full)
            assert written < count
            assert client._unread_bytes < 2 * stream._UNREAD_BYTES_MAX
            for _ in range(count):
                assert await client.read() == PATTERN[:size]
            assert await client.read() is None
            assert client._unread_bytes == 0

    run(act)


@pytest.mark.slow
def test_unacknowledged_bytes_are_those_that_the_peer_has_not_accepted(
    run: Callable[[Act], None],
) -> None:
    async def act() -> None:
        may_read = asyncio.Event()

        async def read(end: ServerEnd) -> None:
            await may_read.wait()
            while await end.read() is not None:
                pass

        async def write(client: ClientEnd) -> None:
            for _ in range(1_000):
                await client.write(PATTERN[:65_536])

        async with served(read) as (address, ends):
            client = await call(address)
            writing = asyncio.create_task(write(client))
            await until(lambda: ends[0]._is_paused and client._is_full)
            # More than the loop buffers: the kernel has accepted bytes that it cannot send.
            assert client.unacknowledged_bytes() > client._transport.get_write_buffer_size() > 0
            may_read.set()
            await writing
            await until(lambda: client.unacknowledged_bytes() == 0)
            client.cancel()
            assert client.unacknowledged_bytes() == 0

    run(act)


def test_empty_messages_also_cause_backpressure(run: Callable[[Act], None]) -> None:
    async def act() -> None:
        async with served(listen) as (address, _):
            client = await call(address)
            held_up = []
            client.data_received(frame(Kind.DATA, 0, 1, bytes(5 * 20_000)))
            held_up.append(client._is_paused)
            for _ in range(20_000):
                assert await client.read() == b""
            held_up.append(client._is_paused)
            assert held_up == [True, False]
            client.cancel()

    run(act)


@pytest.mark.slow
def test_peer_that_sends_but_never_reads_is_disconnected(
    run: Callable[[Act], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "_UNSENT_BYTES_MAX", MIB)
    questions = frame(Kind.PING, 0, 0, bytes(8)) * 10_000

    async def act() -> None:
        async with served(listen) as (address, ends):
            host, port = address.split(":")
            _, writer = await asyncio.open_connection(host, int(port), limit=1)
            writer.write(frames.PREFACE + frame(Kind.HEADERS, 4, 1))
            await until(lambda: ends)
            with pytest.raises(ConnectionError):
                for _ in range(1_000):
                    writer.write(questions)
                    await writer.drain()
            assert (await ended(ends[0])).details == "the peer does not read its responses"
            writer.close()

    run(act)


def test_silent_peer_is_pinged_and_then_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    question = frame(Kind.PING, 0, 0, pack(">Q", 1))

    async def act() -> None:
        async with parrot(SETTINGS) as (address, bird):
            clock = Clock(monkeypatch)
            client = await call(address)
            reading = asyncio.create_task(client.read())
            await until(lambda: bird.heard.endswith(frame(Kind.SETTINGS, 1, 0)))
            clock.now += QUIET_S - 0.5
            await turns()
            assert question not in bird.heard
            clock.now += 0.5
            await until(lambda: question in bird.heard)
            clock.now += QUIET_S / 2 - 0.5
            await turns()
            assert not reading.done()
            clock.now += 0.5
            with pytest.raises(StreamEnded, match="does not answer"):
                await reading

    run_in(asyncio.new_event_loop, act)


def test_ping_nowait_updates_received_at(monkeypatch: pytest.MonkeyPatch) -> None:
    async def act() -> None:
        async with served(echo) as (address, _):
            clock = Clock(monkeypatch)
            client = await call(address)
            await turns()
            clock.now += 1.0
            assert client.received_at < clock.now
            client.ping_nowait()
            await until(lambda: client.received_at == clock.now)
            client.cancel()
            client.ping_nowait()

    run_in(asyncio.new_event_loop, act)


def test_backpressure_is_not_mistaken_for_a_silent_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    count, size = 1_000, 65_536

    async def write(end: ServerEnd) -> None:
        for _ in range(count):
            await end.write(PATTERN[:size])

    async def act() -> None:
        async with served(write) as (address, ends):
            clock = Clock(monkeypatch)
            client = await call(address)
            await until(lambda: client._is_paused and ends[0]._is_full)
            for step_s in (QUIET_S, QUIET_S / 2, QUIET_S / 2, QUIET_S / 2):
                clock.now += step_s
                await until(lambda: ends[0].received_at == clock.now)
                await turns()
            for _ in range(count):
                assert await client.read() == PATTERN[:size]
            assert await client.read() is None

    run_in(asyncio.new_event_loop, act)


def test_slow_client_still_receives_the_final_status(monkeypatch: pytest.MonkeyPatch) -> None:
    count = 3

    async def refuse(end: ServerEnd) -> None:
        for _ in range(count):
            await end.write(PATTERN[:MIB])
        raise StreamEnded(Code.UNKNOWN, TEXT)

    async def act() -> None:
        async with served(refuse) as (address, ends):
            clock = Clock(monkeypatch)
            client = await call(address)
            await until(lambda: client._is_paused and ends[0].task.done())
            clock.now += QUIET_S - 0.5
            await turns()
            for _ in range(count):
                assert await client.read() == PATTERN[:MIB]
            assert await ended(client) == Status(Code.UNKNOWN, TEXT)

    run_in(asyncio.new_event_loop, act)


def test_client_that_keeps_writing_still_receives_the_error_status(
    run: Callable[[Act], None],
) -> None:
    async def refuse(end: ServerEnd) -> None:
        await until(lambda: end._is_paused)
        raise StreamEnded(Code.UNKNOWN, TEXT)

    async def act() -> None:
        async with served(refuse) as (address, _):
            client = await call(address)
            with pytest.raises(StreamEnded) as caught:
                for _ in range(1_000):
                    await client.write(PATTERN[:MIB])
            assert caught.value.status == Status(Code.UNKNOWN, TEXT)

    run(act)


def test_server_disconnects_a_client_that_stays_after_the_status(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def leave(_: ServerEnd) -> None:
        pass

    async def act() -> None:
        async with served(leave) as (address, ends):
            clock = Clock(monkeypatch)
            host, port = address.split(":")
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(frames.PREFACE + frame(Kind.HEADERS, 4, 1))
            await until(lambda: ends and ends[0].task.done())
            clock.now += QUIET_S
            assert b"grpc-status" in await reader.read()
            writer.close()

    run_in(asyncio.new_event_loop, act)


# ---- interruptions ----


def test_partial_message_is_dropped_when_the_connection_is_lost(
    run: Callable[[Act], None],
) -> None:
    whole = frame(Kind.DATA, 0, 1, pack(">BI", 0, 5) + b"whole")
    half = frame(Kind.DATA, 0, 1, pack(">BI", 0, 5) + b"ha")

    async def act() -> None:
        async with parrot(SETTINGS + whole + half) as (address, bird):
            client = await call(address)
            assert await client.read() == b"whole"
            bird.transport.close()
            status = await ended(client)
            assert status.code == Code.UNAVAILABLE
            assert status.details.startswith("the connection was lost")

    run(act)


def test_stream_can_be_cancelled_after_its_connection_closed_with_unsent_data(
    run: Callable[[Act], None],
) -> None:
    """Asyncio's `abort` raises AttributeError for a transport that closed in this way."""

    async def act() -> None:
        async with parrot(SETTINGS) as (address, bird):
            client = await call(address)
            transport = client._transport
            while not transport.get_write_buffer_size():
                transport.write(bytes(MIB))
            transport.close()  # as asyncio does when the peer ends its side of the connection
            assert (await ended(client)).code == Code.UNAVAILABLE
            client.cancel()
            await until(lambda: bird.is_over)

    run(act)


def test_server_may_end_the_stream_before_the_request_arrives(run: Callable[[Act], None]) -> None:
    word = frame(Kind.DATA, 0, 1, pack(">BI", 0, 5) + b"early")
    last = frame(Kind.HEADERS, 5, 1, encode_headers({"grpc-status": "8"}))

    async def act() -> None:
        async with parrot(SETTINGS + word + last) as (address, _):
            client = await call(address)
            assert await client.read() == b"early"
            assert (await ended(client)).code == 8

    run(act)


def test_client_may_send_its_settings_before_its_request(run: Callable[[Act], None]) -> None:
    requested = frame(Kind.HEADERS, 4, 1, encode_headers({":path": "/test/Echo"}))

    async def act() -> None:
        async with served(listen) as (address, ends):
            host, port = address.split(":")
            _, writer = await asyncio.open_connection(host, int(port))
            writer.write(frames.PREFACE + SETTINGS)
            await until(lambda: ends and ends[0]._connection.has_settings)
            asking = asyncio.create_task(ends[0].path())
            await turns()
            assert not asking.done()
            writer.write(requested)
            assert await asking == "/test/Echo"
            writer.close()

    run(act)


def test_cancelled_read_loses_no_message(run: Callable[[Act], None]) -> None:
    async def act() -> None:
        async with served(echo) as (address, _):
            client = await call(address)
            reading = asyncio.create_task(client.read())
            await turns()
            client.data_received(frame(Kind.DATA, 0, 1, pack(">BI", 0, 1) + b"a"))
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)
            assert reading.cancelled()
            await client.write(b"b")
            assert [await client.read(), await client.read()] == [b"a", b"b"]
            client.cancel()

    run(act)


async def write_and_cancel(end: stream.Stream, message: bytes) -> None:
    writing = asyncio.create_task(end.write(message))
    await until(lambda: end._is_full or writing.done())
    writing.cancel()
    await asyncio.gather(writing, return_exceptions=True)


def test_cancelled_writes_neither_split_messages_nor_accumulate(
    run: Callable[[Act], None],
) -> None:
    large = PATTERN[: 8 * MIB]
    received: list[bytes] = []
    may_read = asyncio.Event()

    async def read(end: ServerEnd) -> None:
        await may_read.wait()
        while (message := await end.read()) is not None:
            received.append(message)

    async def act() -> None:
        async with served(read) as (address, _):
            client = await call(address)
            for _ in range(9):
                await write_and_cancel(client, large)
                assert client._transport.get_write_buffer_size() < len(large) + MIB
            may_read.set()
            await client.write(b"last")
            client.finish()
            assert await client.read() is None
            assert received[-1] == b"last"
            assert 1 <= received.count(large) == len(received) - 1 < 9

    run(act)


def test_a_ping_that_is_cancelled_leaves_the_stream_as_it_was(run: Callable[[Act], None]) -> None:
    async def act() -> None:
        async with served(echo) as (address, _):
            client = await call(address)
            asking = asyncio.create_task(client.ping())
            await asyncio.sleep(0)
            asking.cancel()
            await asyncio.gather(asking, return_exceptions=True)
            assert asking.cancelled()
            await client.ping()
            await client.write(b"a")
            assert await client.read() == b"a"
            assert not client._waiters
            client.cancel()

    run(act)


def test_cancel_fails_all_waiting_calls(run: Callable[[Act], None]) -> None:
    async def act() -> None:
        async with parrot(SETTINGS) as (address, bird):
            client = await call(address)
            waiting = [asyncio.create_task(each) for each in (client.read(), client.ping())]
            await turns()
            client.cancel()
            for each in waiting:
                with pytest.raises(StreamEnded) as caught:
                    await each
                assert caught.value.status.code == Code.CANCELLED
            await until(lambda: bird.is_over)

    run(act)


def test_cancel_closes_the_connection_even_if_a_forked_child_holds_the_socket(
    run: Callable[[Act], None],
) -> None:
    async def act() -> None:
        async with served(echo) as (address, ends):
            client = await call(address)
            own = client._transport.get_extra_info("socket")
            with socket.fromfd(own.fileno(), own.family, own.type):
                client.cancel()
                await until(lambda: ends[0].task.done())
            assert "was lost" in str(ends[0]._status)  # closed, and not timed out

    run(act)


def test_messages_received_before_the_end_can_be_read_after_it(run: Callable[[Act], None]) -> None:
    async def write(end: ServerEnd) -> None:
        for _ in range(3):
            await end.write(PATTERN[:MIB])

    async def act() -> None:
        async with served(write) as (address, _):
            client = await call(address)
            await until(lambda: client._is_paused)
            client.cancel()
            await turns()
            assert await client.read() == PATTERN[:MIB]
            assert (await ended(client)).code == Code.CANCELLED

    run(act)


# ---- reading with a handler ----

WHO: ContextVar[str] = ContextVar("who", default="nobody")


@asynccontextmanager
async def connected() -> AsyncIterator[tuple[ClientEnd, Entered]]:
    """Yield both ends of a stream whose server does nothing by itself."""

    async def wait(end: ServerEnd) -> None:
        await until(lambda: end._status is not None)

    async with served(wait) as (address, ends):
        client = await dial(address, "/test/Each", timeout_s=10, quiet_s=QUIET_S)
        try:
            await until(lambda: ends[0].has_request)
            yield client, ends[0]
        finally:
            client.cancel()


def data(*messages: bytes) -> bytes:
    return b"".join(frame(Kind.DATA, 0, 1, pack(">BI", 0, len(one)) + one) for one in messages)


def test_read_each_handles_messages_on_arrival_with_the_readers_context(
    run: Callable[[Act], None],
) -> None:
    async def act() -> None:
        seen = []

        async def read() -> bool:
            WHO.set("reader")
            return await server.read_each(lambda message: seen.append((message, WHO.get())))

        async with connected() as (client, server):
            server.data_received(data(b"early"))
            reading = asyncio.create_task(read())
            await turns()
            server.data_received(data(b"a", b"b"))
            assert seen == [(b"early", "reader"), (b"a", "reader"), (b"b", "reader")]
            client.finish()
            assert await reading is False

    run(act)


def test_read_each_keeps_the_messages_after_the_one_that_stops_it(
    run: Callable[[Act], None],
) -> None:
    async def act() -> None:
        async with connected() as (_, server):
            reading = asyncio.create_task(server.read_each(lambda message: message == b"stop"))
            await turns()
            server.data_received(data(b"a", b"stop", b"b"))
            server.data_received(data(b"c"))
            assert await reading is True
            assert [await server.read(), await server.read()] == [b"b", b"c"]

    run(act)


@pytest.mark.parametrize("cancels_stream", [False, True])
def test_read_each_raises_the_handlers_error_and_handles_nothing_after_it(
    run: Callable[[Act], None], cancels_stream: bool
) -> None:
    async def act() -> None:
        def handle(message: bytes) -> None:
            if cancels_stream:
                server.cancel()
            raise ValueError(message)

        async with connected() as (_, server):
            reading = asyncio.create_task(server.read_each(handle))
            await turns()
            server.data_received(data(b"first", b"second"))
            with pytest.raises(ValueError, match="first"):
                await reading

    run(act)


def test_read_each_handles_nothing_once_its_task_is_cancelled(run: Callable[[Act], None]) -> None:
    async def act() -> None:
        seen: list[bytes] = []
        async with connected() as (_, server):
            reading = asyncio.create_task(server.read_each(seen.append))
            await turns()
            reading.cancel()
            server.data_received(data(b"late"))
            await turns()
            assert reading.cancelled()
            assert seen == []

    run(act)


def test_read_each_handles_the_last_messages_before_it_reports_a_failure(
    run: Callable[[Act], None],
) -> None:
    async def act() -> None:
        seen: list[bytes] = []
        async with connected() as (_, server):
            reading = asyncio.create_task(server.read_each(seen.append))
            await turns()
            server.data_received(data(b"last") + frame(Kind.RST_STREAM, 0, 1, pack(">I", 8)))
            with pytest.raises(StreamEnded, match="aborted"):
                await reading
            assert seen == [b"last"]

    run(act)


def test_socket_is_paused_while_read_each_is_stopped_and_resumes_with_it(
    run: Callable[[Act], None],
) -> None:
    async def act() -> None:
        async with connected() as (_, server):
            reading = asyncio.create_task(server.read_each(bool))
            await turns()
            server.data_received(data(*[bytes(MIB // 8)] * 12))
            assert await reading is True
            assert not server._transport.is_reading()
            seen: list[bytes] = []
            reading = asyncio.create_task(server.read_each(seen.append))
            await turns()
            assert len(seen) == 11
            assert server._transport.is_reading()
            reading.cancel()

    run(act)
