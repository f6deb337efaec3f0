"""The client's streams for scan pages, on a fake connection."""

import asyncio

import pytest

from kvclient._transport import page_streams
from kvclient._transport.page_streams import SCANS, PageStream
from kvclient.errors import UnknownKeyspace
from kvproto import kv_pb2 as pb
from kvproto.status import Code, StreamEnded


class FakeConnection:
    """Records the request ids of each write, and lets the test send responses."""

    def __init__(self):
        self.writes = asyncio.Queue()
        self.closed = asyncio.Event()

    async def write(self, *messages):
        self.writes.put_nowait([pb.ListRequest.FromString(each).id for each in messages])

    async def read_each(self, handle):
        self.respond = lambda **fields: handle(pb.ListResponse(**fields).SerializeToString())
        await self.closed.wait()

    def cancel(self):
        self.closed.set()


@pytest.fixture
def connection(monkeypatch):
    made = FakeConnection()

    async def dial(*_, **__):
        return made

    monkeypatch.setattr(page_streams, "dial", dial)
    return made


def test_concurrent_requests_share_one_write_and_a_cancelled_one_is_not_sent(connection):
    async def test():
        stream = PageStream(SCANS, "node:1", None)
        first, cancelled, last = (stream.fetch(pb.ListRequest()) for _ in range(3))
        cancelled.cancel()
        assert await connection.writes.get() == [1, 3]
        connection.respond(id=3, count=30)
        connection.respond(id=1, count=10)
        assert [page.count for page in await asyncio.gather(first, last)] == [10, 30]
        assert stream._waiting == {}

    asyncio.run(test())


def test_final_error_is_returned_and_any_other_failure_is_raised(connection):
    async def test():
        stream = PageStream(SCANS, "node:1", None)
        final, overloaded, unanswered = (stream.fetch(pb.ListRequest()) for _ in range(3))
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
        stream = PageStream(SCANS, "node:1", None)
        page = stream.fetch(pb.ListRequest())
        stream.stop()
        with pytest.raises(StreamEnded) as ended:
            await page
        assert ended.value.status.code is Code.CANCELLED

    asyncio.run(test())
