"""Collections on a real cluster. Their keys have the same guarantees as any other key."""

from __future__ import annotations

import asyncio

import pytest

import kvclient
from kvproto import kv_pb2
from kvproto.kv_pb2_grpc import KVStub
from tests.support.processes.nodes import Nodes, until, wait_for_topology

pytestmark = pytest.mark.slow


KEYS = [f"2026-12-23T10:{number:03}" for number in range(300)]


def test_keys_in_a_collection_are_put_read_and_deleted(trio: Nodes) -> None:
    with trio.client() as db:
        room = db.collection("room:7")
        assert len(room.put(KEYS[0], b"first", w=3).acked_by) == 3
        room.put_many(dict.fromkeys(KEYS[1:], b"v"))
        db.put(KEYS[0], b"outside")
        room.delete(KEYS[5])
        assert room.get_many(KEYS[:7], r=3) == [b"first", b"v", b"v", b"v", b"v", None, b"v"]
        assert db.get(KEYS[0]) == b"outside"
        assert db.collection("room:8").get(KEYS[0]) is None
        assert db.get("room:7") is None


def test_reverse_ranges_return_all_of_several_large_values(trio: Nodes) -> None:
    """Each value ends a replica's step, and leaves no room in the response for the next one."""
    entries = {name: bytes(1 << 20) for name in (b"c", b"b", b"a")}
    with trio.client(timeout=60) as db:
        room = db.collection("films")
        room.put_many(entries, w=3)
        for r in (1, 2, 3):
            assert [key for key, _ in room.range(reverse=True, r=r)] == [*entries]


def test_exported_session_reads_its_collection_writes_in_another_client(trio: Nodes) -> None:
    with trio.client() as db:
        db.collection("room:9").put("k", b"v")
        token = db.session.export()
    with kvclient.Client(trio.seeds, session=token, timeout=10) as db:
        assert db.collection("room:9").get("k") == b"v"


def test_collection_key_has_its_own_conflicts_and_context(trio: Nodes) -> None:
    with trio.client() as db:
        db.create_keyspace("kept", resolve="siblings")
        room = db.keyspace("kept").collection("room")
        first = room.put("k", b"a", context=b"")
        room.put("k", b"b", context=b"")
        with pytest.raises(kvclient.MultipleValues) as both:
            room.get("k")
        [conflict] = db.conflicts("kept")
        assert (conflict.collection, conflict.key) == (b"room", b"k")
        with pytest.raises(kvclient.InvalidRequest, match="context"):
            db.keyspace("kept").put("k", b"c", context=first.context)
        room.put("k", b"ab", context=both.value.context)
        assert room.get("k") == b"ab"
        db.drop_keyspace("kept")


def test_collection_key_expires(trio: Nodes) -> None:
    with trio.client() as db:
        room = db.collection("mortal")
        room.put("k", b"v", ttl=0.2)
        until(lambda: room.get("k") is None, what="an expired key")


def test_collection_keys_are_accessible_through_unary_grpc_calls(trio: Nodes) -> None:
    with trio.channel("n2") as channel:
        kv = KVStub(channel)
        entry = kv_pb2.Entry(collection=b"room:5", key=b"k")
        kv.Put(kv_pb2.PutRequest(entry=entry, value=b"v"))
        assert kv.Get(kv_pb2.GetRequest(entry=entry)).value == b"v"
        assert not kv.Get(kv_pb2.GetRequest(key=b"k")).found
        kv.Delete(kv_pb2.DeleteRequest(entry=entry))
        assert not kv.Get(kv_pb2.GetRequest(entry=entry)).found


def test_non_replica_forwards_writes_to_a_collection(trio: Nodes) -> None:
    """With n = 1, most keys are not stored on the node that receives the request."""
    with trio.client() as db, trio.channel("n1") as channel:
        db.create_keyspace("single", n=1, r=1, w=1)
        wait_for_topology(db)
        kv = KVStub(channel)
        for number in range(20):
            entry = kv_pb2.Entry(collection=b"%d" % number, key=b"k")
            kv.Put(kv_pb2.PutRequest(keyspace="single", entry=entry, value=b"%d" % number))
        single = db.keyspace("single")
        found = [single.collection(str(number)).get("k") for number in range(20)]
        assert found == [b"%d" % number for number in range(20)]
        assert single.get("k") is None
        db.drop_keyspace("single")


def test_collection_range_is_returned_in_order_in_both_directions(trio: Nodes) -> None:
    with trio.client() as db:
        room = db.collection("ranged")
        room.put_many({key: key.encode() for key in KEYS})
        room.delete(KEYS[100])
        there = [key.encode() for key in KEYS if key != KEYS[100]]
        assert [key for key, _ in room.items()] == list(room.keys()) == there
        assert list(room.range(KEYS[98], KEYS[103], limit=3)) == [
            (KEYS[at].encode(), KEYS[at].encode()) for at in (98, 99, 101)
        ]
        assert list(room.keys(reverse=True, limit=2)) == there[:-3:-1]
        assert list(room.keys(KEYS[10], KEYS[12], reverse=True)) == there[11:9:-1]
        assert (room.count(), room.count(start=KEYS[290]), room.count(prefix="x")) == (299, 10, 0)
        assert list(db.collection("ranger").keys()) == []


def test_collection_scan_resumes_from_its_cursor_in_another_client(trio: Nodes) -> None:
    with trio.client() as db:
        room = db.collection("resumed")
        room.put_many(dict.fromkeys(KEYS, b"v"))
        for reverse in (False, True):
            listed = room.keys(reverse=reverse)
            first = [next(listed) for _ in range(7)]
            with trio.client("n3") as other:
                rest = other.collection("resumed").keys(reverse=reverse, cursor=listed.cursor)
                assert [*first, *rest] == sorted((key.encode() for key in KEYS), reverse=reverse)
                assert rest.cursor == ""


def test_a_range_is_deleted_and_counted(trio: Nodes) -> None:
    with trio.client() as db:
        room = db.collection("emptied")
        room.put_many({f"{number:05}": b"v" for number in range(2_500)})
        assert room.delete_range("00100", "02400") == 2_300
        assert list(room.keys())[99:101] == [b"00099", b"02400"]
        assert room.delete_range() == 200
        assert room.count() == 0


def test_async_client_scans_counts_and_deletes_collection_ranges(trio: Nodes) -> None:
    async def main() -> None:
        async with kvclient.AsyncClient(trio.seeds, timeout=10) as db:
            room = db.collection("async")
            await room.put_many(dict.fromkeys(KEYS, b"v"))
            assert [key async for key, _ in room.range(limit=2)] == [k.encode() for k in KEYS[:2]]
            assert await room.count() == 300
            assert await room.delete_range(end=KEYS[299]) == 299
            left = room.keys()
            assert [key async for key in left] == [KEYS[299].encode()]

    asyncio.run(main())


def test_keys_of_a_keyspace_are_listed_without_those_in_collections(trio: Nodes) -> None:
    with trio.client() as db:
        db.create_keyspace("listed", resolve="siblings")
        space = db.keyspace("listed")
        space.put_many({key: key.encode() for key in KEYS})
        space.collection(KEYS[0]).put("hidden", b"v")
        assert dict(space.items()) == {key.encode(): key.encode() for key in KEYS}
        assert space.count("2026-12-23T10:00") == 10
        listed = space.keys()
        first = [next(listed) for _ in range(50)]
        rest = list(space.keys(cursor=listed.cursor))
        assert len(first) + len(rest) == len({*first, *rest}) == 300
        for value in (b"a", b"b"):
            space.put("two", value, context=b"")
        items = space.items("two")
        with pytest.raises(kvclient.MultipleValues):
            next(items)
        assert list(items) == []
        db.drop_keyspace("listed")
