"""Tests that reading ahead returns the pages of an ordinary scan, within its bounds."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from random import Random
from types import SimpleNamespace

import pytest

from kvclient._calls import read_ahead
from kvclient._calls.read_ahead import RANGES, ReadAhead
from kvclient.errors import Unavailable
from kvproto import kv_pb2 as pb

_PAGE = 100
_CHANCE = Random(1)
TOKENS = sorted(_CHANCE.getrandbits(64).to_bytes(8) for _ in range(5_000))


class Nodes:
    """A cluster whose keys and cursors are tokens, and whose pages arrive in a random order."""

    is_closed = False
    spawn = staticmethod(asyncio.create_task)
    topology = SimpleNamespace(partition_bits=0, keyspaces={})
    engine = SimpleNamespace(router=SimpleNamespace(owners_of=[()]))

    def __init__(self):
        self.is_busy = self.is_sparse = False
        self.fails_from = None
        self.in_flight = self.most_in_flight = self.returned = 0
        self._chance = Random(2)

    async def page_of(self, _cluster, request, _timeout_s, **_):
        self.in_flight += 1
        self.most_in_flight = max(self.most_in_flight, self.in_flight)
        try:
            for _ in range(self._chance.randrange(1, 9)):
                await asyncio.sleep(0)
        finally:
            self.in_flight -= 1
        first, end = request.first_token, request.end_token
        start = max(request.cursor, first.to_bytes(8))
        if self.fails_from is not None and start >= self.fails_from:
            raise Unavailable("no quorum")
        stop = max(start, end.to_bytes(8)) if end else b""
        keys = TOKENS[bisect_left(TOKENS, start) : bisect_left(TOKENS, stop) if stop else None]
        page = pb.ListResponse(
            count=len(keys[:_PAGE]),
            next=keys[_PAGE] if len(keys) > _PAGE else stop,
            ends_token_range=bool(stop) and len(keys) <= _PAGE,
            throttled=self.is_busy,
            sparse=self.is_sparse,
        )
        if request.what != pb.LIST_COUNT:
            page.entries.extend(pb.ListEntry(key=key) for key in keys[:_PAGE])
        self.returned += page.count
        return page


@pytest.fixture
def nodes(monkeypatch):
    made = Nodes()
    monkeypatch.setattr(read_ahead, "page_of", made.page_of)
    return made


async def pages(nodes, request, ahead=None):
    ahead = ahead or ReadAhead()
    while True:
        page = await ahead.page(nodes, request, 60)
        yield page
        if not page.next:
            return
        request.cursor = page.next


async def keys(nodes, **fields):
    every = [page async for page in pages(nodes, pb.ListRequest(**fields))]
    return [entry.key for page in every for entry in page.entries]


async def test_concurrent_ranges_return_every_key_in_order(nodes):
    assert await keys(nodes) == TOKENS
    assert nodes.most_in_flight == RANGES


async def test_a_count_includes_every_key_once(nodes):
    request = pb.ListRequest(what=pb.LIST_COUNT)
    assert sum([page.count async for page in pages(nodes, request)]) == len(TOKENS)
    assert nodes.most_in_flight == RANGES


async def test_the_cursor_of_every_page_resumes_right_after_it(nodes):
    every, done = [page async for page in pages(nodes, pb.ListRequest())], 0
    for number, page in enumerate(every[:-1]):
        done += len(page.entries)
        assert bisect_left(TOKENS, page.next) == done
        if number % 20 == 0:
            assert await keys(nodes, cursor=page.next) == TOKENS[done:]


async def test_a_busy_cluster_gets_one_request_at_a_time(nodes):
    nodes.is_busy = True
    assert await keys(nodes) == TOKENS
    assert nodes.most_in_flight == 1


async def test_the_rest_of_a_sparse_keyspace_is_one_range(nodes):
    nodes.is_sparse = True
    assert await keys(nodes) == TOKENS
    assert nodes.most_in_flight == 1


async def test_a_slow_caller_bounds_the_pages_that_are_held(nodes):
    consumed = 0
    async for page in pages(nodes, pb.ListRequest()):
        consumed += page.count
        while requests := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(requests)
        assert nodes.returned - consumed <= 2 * RANGES * _PAGE


async def test_a_failure_is_raised_in_order_and_the_scan_can_continue(nodes):
    nodes.fails_from, request, ahead, found = TOKENS[3_000], pb.ListRequest(), ReadAhead(), []

    async def read():
        async for page in pages(nodes, request, ahead):
            found.extend(entry.key for entry in page.entries)

    with pytest.raises(Unavailable):
        await read()
    assert found[:3_000] == TOKENS[:3_000]
    nodes.fails_from = None
    await read()
    assert found == TOKENS
