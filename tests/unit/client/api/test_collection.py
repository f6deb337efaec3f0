"""Keys in a collection, against fake nodes: called by both names, routed by the first."""

from __future__ import annotations

import asyncio

import pytest

import kvclient
from kvproto import kv_pb2 as pb
from tests.unit.client.fakes import FakeCluster, Refuse, Row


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


def test_the_async_one_does_the_same(cluster: FakeCluster) -> None:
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


def test_a_frame_may_name_keys_in_collections_and_others(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    db.put_many({b"k%d" % number: b"v" for number in range(50)})
    db.collection("room").put_many({b"k%d" % number: b"w" for number in range(50)})
    assert db.get_many([b"k7"]) == [b"v"]
    assert db.collection("room").get_many([b"k7"]) == [b"w"]


def test_an_older_node_is_passed_over(db: kvclient.Client, cluster: FakeCluster) -> None:
    """It refuses the flag, and with it any frame that it would take for another key's."""

    def of_old(row: Row) -> Refuse | None:
        if row.node == "n3" or not row.flags & pb.IN_COLLECTION:
            return None
        return Refuse(pb.INVALID_REQUEST, message=f"flags {row.flags} are not known here")

    cluster.script(of_old)
    room = db.collection("room:7")
    room.put("a", b"1")
    assert room.get("a") == b"1"
    cluster.script(lambda row: Refuse(pb.INVALID_REQUEST, message="flags 8 are not known here"))
    with pytest.raises(kvclient.Unavailable, match="upgrade"):
        room.put("a", b"2", timeout=1.0)


def test_both_names_together_are_as_long_as_a_key_may_be(db: kvclient.Client) -> None:
    room = db.collection(b"r" * 4_000)
    room.put(b"k" * 96, b"v")
    with pytest.raises(kvclient.InvalidRequest, match="at most 4,096 bytes, got 4,097"):
        room.put(b"k" * 97, b"v")
    for wrong in ("", b"r" * 4_097):
        with pytest.raises(kvclient.InvalidRequest, match="1 to 4,096 bytes"):
            db.collection(wrong)
