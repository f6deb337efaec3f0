"""The `Lists` stream answers each page request by its id, including failed ones."""

from __future__ import annotations

import asyncio

import grpc

from kvnode.core.ring.topology import Keyspace
from kvnode.runtime.clients.list_stream import CONCURRENT_PAGES
from kvproto import kv_pb2
from kvproto.formats.traces import inject
from tests.support.fakes.spans import Spans
from tests.unit.core.builders import topology
from tests.unit.runtime.builders import HERE, Site, Talk, turns

ALONE = topology(1, keyspaces=[Keyspace(name="default", n=1, r=1, w=1)])


async def asked(talk: Talk, *requests: kv_pb2.ListRequest) -> dict[int, kv_pb2.ListResponse]:
    for request in requests:
        await talk.send(request)
    pages = [kv_pb2.ListResponse.FromString(await talk.receive()) for _ in requests]
    return {page.id: page for page in pages}


async def test_pages_and_failures_are_matched_to_requests_by_id() -> None:
    async with Site(ALONE) as site:
        talk = site.open("KV/Lists")
        pages = await asked(
            talk,
            kv_pb2.ListRequest(id=7, collection=b"room"),
            kv_pb2.ListRequest(id=8, keyspace="nowhere"),
            kv_pb2.ListRequest(id=9, start=b"a"),
        )
        assert pages[7] == kv_pb2.ListResponse(id=7)
        assert pages[8].failure.code == kv_pb2.UNKNOWN_KEYSPACE
        assert pages[9].failure.code == kv_pb2.INVALID_REQUEST
        assert (await asked(talk, kv_pb2.ListRequest(id=10)))[10].count == 0


async def test_more_requests_than_the_limit_of_concurrent_pages_are_all_answered() -> None:
    async with Site(ALONE) as site:
        ids = range(1, 3 * CONCURRENT_PAGES)
        requests = [kv_pb2.ListRequest(id=number, collection=b"room") for number in ids]
        pages = await asked(site.open("KV/Lists"), *requests)
        assert pages == {number: kv_pb2.ListResponse(id=number) for number in ids}


async def test_end_streams_also_ends_list_streams() -> None:
    async with Site(ALONE) as site:
        talk = site.open("KV/Lists")
        await asked(talk, kv_pb2.ListRequest(id=1))
        site.clients.end_streams()
        assert (await talk.end())[0] is grpc.StatusCode.OK


async def test_unparsable_request_ends_the_stream() -> None:
    async with Site(ALONE) as site:
        talk = site.open("KV/Lists")
        await talk.send(b"\xff\xff")
        code, why = await talk.end()
        assert code is grpc.StatusCode.INVALID_ARGUMENT
        assert "not a kvnode.v1.ListRequest" in why


class BurstStream:
    """A stream whose requests all arrive at once, after which the client closes its side."""

    def __init__(self, *requests: kv_pb2.ListRequest) -> None:
        self.unread = [request.SerializeToString() for request in requests]
        self.writes: list[list[int]] = []
        """The ids of the responses in each write."""

    async def read_each(self, handle) -> bool:
        while self.unread:
            if handle(self.unread.pop(0)):
                return True
        return False

    async def write(self, *messages: bytes) -> None:
        self.writes.append([kv_pb2.ListResponse.FromString(each).id for each in messages])


async def test_requests_that_arrive_together_are_answered_in_one_write_up_to_the_limit() -> None:
    async with Site(ALONE) as site:
        ids = [7, *range(7, 7 + CONCURRENT_PAGES)]  # A client may repeat an id.
        stream = BurstStream(*(kv_pb2.ListRequest(id=each, collection=b"room") for each in ids))
        await site.clients.streams["Lists"](stream)
        assert stream.writes == [ids[:-1], ids[-1:]]
        assert site.clients._sessions == {}


async def test_span_of_a_page_records_its_success_or_that_the_stream_ended() -> None:
    async with Site(ALONE) as site:
        spans = Spans()
        site.pump.tracing.begin_span = spans
        request = kv_pb2.ListRequest(id=1, collection=b"room")
        inject(request, [(0, HERE)])
        await site.clients.streams["Lists"](BurstStream(request))
        site.pump.close()  # No turn answers the second page.
        serving = asyncio.ensure_future(site.clients.streams["Lists"](BurstStream(request)))
        await turns()
        site.clients.end_streams()
        await serving
        assert spans.ended == [("list", HERE, ""), ("list", HERE, "gone")]


async def test_ending_a_stream_lets_its_current_write_finish() -> None:
    """After a write that was cancelled halfway, grpcio cannot send the status."""

    class SlowStream(BurstStream):
        async def write(self, *messages: bytes) -> None:
            self.site.clients.end_streams()
            await turns()
            await super().write(*messages)

    stream = SlowStream(kv_pb2.ListRequest(id=1, collection=b"room"))
    async with Site(ALONE) as stream.site:
        await stream.site.clients.streams["Lists"](stream)
    assert stream.writes == [[1]]
