"""The `Lists` stream answers each page request by its id, including failed ones."""

from __future__ import annotations

import grpc

from kvnode.core.ring.topology import Keyspace
from kvnode.runtime.clients.list_stream import CONCURRENT_PAGES
from kvproto import kv_pb2
from tests.unit.core.builders import topology
from tests.unit.runtime.builders import Site, Talk, run

ALONE = topology(1, keyspaces=[Keyspace(name="default", n=1, r=1, w=1)])


async def asked(talk: Talk, *requests: kv_pb2.ListRequest) -> dict[int, kv_pb2.ListResponse]:
    for request in requests:
        await talk.send(request)
    pages = [kv_pb2.ListResponse.FromString(await talk.receive()) for _ in requests]
    return {page.id: page for page in pages}


def test_pages_and_failures_are_matched_to_requests_by_id() -> None:
    async def test() -> None:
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

    run(test)


def test_more_requests_than_the_limit_of_concurrent_pages_are_all_answered() -> None:
    async def test() -> None:
        async with Site(ALONE) as site:
            ids = range(1, 3 * CONCURRENT_PAGES)
            requests = [kv_pb2.ListRequest(id=number, collection=b"room") for number in ids]
            pages = await asked(site.open("KV/Lists"), *requests)
            assert pages == {number: kv_pb2.ListResponse(id=number) for number in ids}

    run(test)


def test_end_streams_also_ends_list_streams() -> None:
    async def test() -> None:
        async with Site(ALONE) as site:
            talk = site.open("KV/Lists")
            await asked(talk, kv_pb2.ListRequest(id=1))
            site.clients.end_streams()
            assert (await talk.end())[0] is grpc.StatusCode.OK

    run(test)


def test_unparsable_request_ends_the_stream() -> None:
    async def test() -> None:
        async with Site(ALONE) as site:
            talk = site.open("KV/Lists")
            await talk.send(b"\xff\xff")
            code, why = await talk.end()
            assert code is grpc.StatusCode.INVALID_ARGUMENT
            assert "not a kvnode.v1.ListRequest" in why

    run(test)
