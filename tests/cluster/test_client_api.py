"""Range bounds, batches, kept TTLs and the text and JSON views, on real nodes."""

from __future__ import annotations

import asyncio

import pytest

import kvclient

pytestmark = pytest.mark.slow


def test_an_empty_upper_bound_lists_and_deletes_nothing(trio):
    async def through_the_async_client():
        async with kvclient.AsyncClient(trio.seeds, timeout=30) as db:
            room = db.collection("bounds")
            assert [key async for key in room.keys(end="")] == []
            assert await room.delete_range(end=b"") == 0

    with trio.client() as db:
        room = db.collection("bounds")
        room.put_many({b"\0": b"least", b"a": b"1", b"\xff": b"2"})
        assert list(room.range(end="")) == list(room.range(end="", reverse=True)) == []
        assert room.count(start="a", end="") == 0
        assert room.delete_range(end="") == 0
        asyncio.run(through_the_async_client())
        assert trio.run("range", "bounds", "", "", "--delete") == (0, "deleted 0 keys\n")
        assert room.count(start="", end=None) == 3
