"""The client's streams of concurrent calls, on a fake connection."""

import asyncio

import pytest

from kvclient._transport import call_streams
from kvclient._transport.call_methods import COMMANDS, FEEDS, SCANS
from kvclient._transport.call_streams import CallStreams
from kvclient.errors import InvalidRequest, Overloaded, UnknownKeyspace
from kvproto import kv_pb2 as pb
from kvproto.transport.messages import MESSAGE_BYTES_MAX
from kvproto.transport.status import Code, StreamEnded, Unanswered
from tests.support.fakes.command_nodes import OpenGate


class FakeConnection:
    """Records the requests of each write, and lets the test send responses."""

    is_writable = True

    def __init__(self):
        self.request_type, self.response_type = pb.ListRequest, pb.ListResponse
        self.writes = asyncio.Queue()
        self.greetings = asyncio.Queue()
        self.closed = asyncio.Event()

    async def write(self, *messages):
        self.writes.put_nowait([self.request_type.FromString(each) for each in messages])

    async def read(self):
        return (await self.greetings.get()).SerializeToString()

    async def read_each(self, handle):
        self.respond = lambda **fields: handle(self.response_type(**fields).SerializeToString())
        await self.closed.wait()

    def cancel(self):
        self.closed.set()


@pytest.fixture
def connection(monkeypatch):
    made = FakeConnection()

    async def dial(*_, **__):
        return made

    monkeypatch.setattr(call_streams, "dial", dial)
    return made


def test_concurrent_requests_share_one_write_and_a_cancelled_one_is_not_sent(connection):
    async def test():
        stream = CallStreams(SCANS, None, OpenGate(None)).stream_to("node:1")
        first, cancelled, last = (stream.call(pb.ListRequest()) for _ in range(3))
        cancelled.cancel()
        assert [each.id for each in await connection.writes.get()] == [1, 3]
        connection.respond(id=3, count=30)
        connection.respond(id=1, count=10)
        assert [page.count for page in await asyncio.gather(first, last)] == [10, 30]
        assert stream._waiting == {}

    asyncio.run(test())


def test_pages_that_a_node_would_not_read_wait_in_the_client_and_can_be_dropped(connection):
    async def test():
        stream = CallStreams(SCANS, None, OpenGate(None)).stream_to("node:1")
        timeouts_ms = [3_600_000] * (SCANS.window + 3) + [2]
        *calls, impatient = (stream.call(pb.ListRequest(timeout_ms=x)) for x in timeouts_ms)
        assert len(await connection.writes.get()) == SCANS.window
        with pytest.raises(StreamEnded, match="busy with other requests"):
            await impatient
        for each in calls[:-2]:
            each.cancel()
        await asyncio.sleep(0)
        connection.respond(id=1)
        assert [each.id for each in await connection.writes.get()] == [SCANS.window + 2]
        for each in calls:
            each.cancel()

    asyncio.run(test())


def test_final_error_is_returned_and_any_other_failure_is_raised(connection):
    async def test():
        stream = CallStreams(SCANS, None, OpenGate(None)).stream_to("node:1")
        final, overloaded, unanswered = (stream.call(pb.ListRequest()) for _ in range(3))
        await connection.writes.get()
        connection.respond(id=1, failure=pb.Failure(code=pb.UNKNOWN_KEYSPACE))
        connection.respond(id=2, failure=pb.Failure(code=pb.OVERLOADED, message="too busy"))
        connection.cancel()
        assert isinstance(await final, UnknownKeyspace)
        with pytest.raises(StreamEnded, match="too busy"):
            await overloaded
        with pytest.raises(StreamEnded, match="closed the stream"):
            await unanswered
        assert stream.is_over

    asyncio.run(test())


def test_request_fails_if_its_stream_is_stopped_before_it_has_connected(connection):
    async def test():
        streams = CallStreams(SCANS, None, OpenGate(None))
        page = streams.stream_to("node:1").call(pb.ListRequest())
        streams.stop()
        with pytest.raises(StreamEnded) as ended:
            await page
        assert ended.value.status.code is Code.CANCELLED

    asyncio.run(test())


async def test_request_that_is_too_large_is_refused_without_ending_the_stream(connection):
    stream = CallStreams(SCANS, None, OpenGate(None)).stream_to("node:1")
    assert isinstance(
        await stream.call(pb.ListRequest(start=bytes(MESSAGE_BYTES_MAX))), InvalidRequest
    )
    stream.call(pb.ListRequest()).add_done_callback(asyncio.Future.exception)
    assert await connection.writes.get() == [pb.ListRequest(id=2)]


async def test_cancelled_call_of_the_feed_is_cancelled_at_the_node(connection):
    connection.request_type = pb.ChangesRequest
    page = CallStreams(FEEDS, None, OpenGate(None)).stream_to("node:1").call(pb.ChangesRequest())
    await connection.writes.get()
    page.cancel()
    assert await connection.writes.get() == [pb.ChangesRequest(id=1, cancel=True)]


@pytest.fixture
def commands(connection):
    connection.request_type, connection.response_type = pb.CommandsRequest, pb.CommandsResponse
    streams = CallStreams(COMMANDS, None, OpenGate(None))
    streams.cluster_id = b"ours"
    return streams


async def sent_command(connection, stream):
    """Start the first call of a stream, and return its future once the node has received it."""
    connection.greetings.put_nowait(pb.CommandsResponse())
    answer = stream.call(pb.CommandsRequest())
    assert await connection.writes.get() == [pb.CommandsRequest(cluster_id=b"ours")]
    assert await connection.writes.get() == [pb.CommandsRequest(id=1)]
    return answer


async def test_command_is_not_sent_to_a_node_that_refuses_the_greeting(connection, commands):
    connection.greetings.put_nowait(pb.CommandsResponse(failure=pb.Failure(code=pb.UNAVAILABLE)))
    with pytest.raises(StreamEnded) as ended:
        await commands.stream_to("node:1").call(pb.CommandsRequest())
    assert not isinstance(ended.value, Unanswered)
    assert connection.writes.qsize() == 1
    assert commands.is_failing("node:1")


async def test_sent_command_is_unanswered_if_its_stream_ends(connection, commands):
    answer = await sent_command(connection, commands.stream_to("node:1"))
    connection.cancel()
    with pytest.raises(Unanswered):
        await answer


async def test_sent_command_that_times_out_is_cancelled_at_the_node(connection, commands):
    stream = commands.stream_to("node:1")
    first = await sent_command(connection, stream)
    connection.respond(id=1)
    await first
    with pytest.raises(Unanswered, match="timed out"):
        await stream.call(pb.CommandsRequest(), asyncio.get_running_loop().time())
    assert await connection.writes.get() == [pb.CommandsRequest(id=2)]
    assert await connection.writes.get() == [pb.CommandsRequest(id=2, cancel=True)]


async def test_stream_that_the_node_closes_ends_after_its_last_response(connection, commands):
    stream = commands.stream_to("node:1")
    answer = await sent_command(connection, stream)
    connection.respond(closing=True)
    assert stream.is_over
    connection.respond(id=1, failure=pb.Failure(code=pb.OVERLOADED))
    assert isinstance(await answer, Overloaded)
    await connection.closed.wait()
