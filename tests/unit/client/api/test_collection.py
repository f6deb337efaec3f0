"""Collections against fake nodes: keys are named by collection and key, and routed by
collection.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from itertools import count

import pytest

import kvclient
from kvclient._api import async_collection
from kvproto import kv_pb2 as pb
from tests.support.fakes.cluster import FakeCluster


def test_a_collection_is_used_like_a_keyspace(db: kvclient.Client, cluster: FakeCluster) -> None:
    room = db.collection("room:7")
    room.put(b"a", b"1", ttl=60)
    room["b"] = b"2"
    room.put_many({"c": b"3"})
    db["a"] = b"outside"
    assert room.get("a") == b"1"
    assert room.get_many(["a", "b", "c", "d"]) == [b"1", b"2", b"3", None]
    assert "b" in room
    del room["b"]
    assert room.get_record("b") is None
    assert db["a"] == b"outside"
    assert room.key == b"room:7"
    assert {row.flags & pb.IN_COLLECTION for row in cluster.received if row.collection} == {8}


def test_an_async_collection_reads_writes_and_deletes(cluster: FakeCluster) -> None:
    async def main() -> None:
        async with kvclient.AsyncClient(cluster.seeds) as db:
            room = db.collection(b"room:7")
            await room.put("a", b"1")
            await room.put_many({"b": b"2"})
            assert await room.get_many(["a", "b"]) == [b"1", b"2"]
            await room.delete("a")
            assert await room.get("a") is None
            assert await db.get("b") is None

    asyncio.run(main())


def test_batches_keep_keys_in_collections_apart_from_plain_keys(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    db.put_many({b"k%d" % number: b"v" for number in range(50)})
    db.collection("room").put_many({b"k%d" % number: b"w" for number in range(50)})
    assert db.get_many([b"k7"]) == [b"v"]
    assert db.collection("room").get_many([b"k7"]) == [b"w"]


def test_the_key_length_limit_covers_the_collection_name_and_the_key(db: kvclient.Client) -> None:
    room = db.collection(b"r" * 4_000)
    room.put(b"k" * 96, b"v")
    with pytest.raises(kvclient.InvalidRequest, match="at most 4,096 bytes, got 4,097"):
        room.put(b"k" * 97, b"v")
    for wrong in ("", b"r" * 4_097):
        with pytest.raises(kvclient.InvalidRequest, match="1 to 4,096 bytes"):
            db.collection(wrong)


@pytest.mark.parametrize("fails", [False, True])
def test_concurrent_clears_share_the_first_pass_that_begins_after_them(monkeypatch, fails) -> None:
    passes: list[None] = []

    async def delete_all(*_: object) -> int:
        passes.append(None)
        await asyncio.sleep(0)
        if fails:
            raise kvclient.Unavailable("no quorum")
        return 1

    async def main() -> list[object]:
        room = kvclient.AsyncClient("127.0.0.1:1").collection("room")  # It never connects.
        monkeypatch.setattr(type(room), "_delete_all", delete_all)
        calls = [room.clear() for _ in range(40)]
        return await asyncio.gather(*calls, room.delete_range("a", "b"), return_exceptions=True)

    monkeypatch.setattr(async_collection, "monotonic", count(step=3_600).__next__)
    outcomes = Counter(type(each).__name__ for each in asyncio.run(main()))
    expected = {"Unavailable": 3, "Overloaded": 38} if fails else {"NoneType": 40, "int": 1}
    assert (len(passes), outcomes) == (3, expected)
