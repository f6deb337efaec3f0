"""Range bounds, batches, kept TTLs and the text and JSON views, on real nodes."""

from __future__ import annotations

import asyncio
import math
from datetime import timedelta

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


def expiries(place):
    return {row.key: row.expires_ms for row in place.rows()}


def append(old):
    return (old or b"") + b"+"


@pytest.mark.parametrize("in_collection", [False, True])
def test_put_and_update_keep_the_exact_expiry(trio, in_collection):
    name = f"kept{in_collection:d}"

    async def through_the_async_client():
        async with kvclient.AsyncClient(trio.seeds, keyspace=name, timeout=30) as db:
            place = (db.collection("c") if in_collection else db).as_text()
            await place.put("own", "async", keep_ttl=True)
            await place.update("never", str.upper, merge=max, keep_ttl=True)

    with trio.client() as db:
        db.create_keyspace(name, ttl=timedelta(hours=1))
        place = db.keyspace(name).collection("c") if in_collection else db.keyspace(name)
        place.put_many([("own", b"", timedelta(days=1)), ("never", b"", math.inf), ("usual", b"")])
        place.put("touched", b"")
        place.touch("touched", ttl=timedelta(days=2))
        place.incr("counter", ttl=timedelta(days=3))
        before = expiries(place)
        assert before[b"never"] == 0
        assert before[b"usual"] < before[b"own"] < before[b"touched"] < before[b"counter"]
        for key in before:
            place.update(key, append, merge=max, ttl=5, keep_ttl=True)
            place.put(key, b"new", ttl=5, keep_ttl=True)
        asyncio.run(through_the_async_client())
        assert expiries(place) == before
        assert place.get_many(["own", "never", "usual"]) == [b"async", b"NEW", b"new"]

        place.delete_many(before)
        assert place.count() == 0
        place.put("own", b"v", keep_ttl=True)
        place.update("never", append, merge=max, ttl=timedelta(days=1), keep_ttl=True)
        assert 0 < place.ttl("own") <= 3_601 < place.ttl("never") <= 86_401


def test_an_update_that_merges_siblings_keeps_their_latest_expiry(trio):
    with trio.client() as db:
        db.create_keyspace("siblings", resolve="siblings")
        carts = db.keyspace("siblings").as_json()
        carts.put("k", ["figs"], ttl=9_000, context=b"")
        carts.put("k", ["pears"], ttl=600, context=b"")
        latest = max(each.expires_ms for each in carts.raw.get_record("k").siblings)
        for read in (lambda: carts["k"], lambda: carts.get("k"), lambda: list(carts.items())):
            with pytest.raises(kvclient.MultipleValues) as several:
                read()
            assert several.value.values == (["pears"], ["figs"])

        def union(versions):
            return sorted({item for cart in versions for item in cart})

        cart = carts.update("k", lambda old: [*old, "tea"], merge=union, keep_ttl=True)
        assert cart == ["figs", "pears", "tea"]
        assert expiries(carts.raw) == {b"k": latest}


def test_views_list_text_keys_and_decoded_values(trio):
    entries = {"a": {"n": 1}, "b": None, "\xe9": [True]}

    async def through_the_async_client():
        async with kvclient.AsyncClient(trio.seeds, keyspace="views", timeout=30) as db:
            view, room = db.as_json(), db.collection("room").as_json()
            assert {key: value async for key, value in view.items()} == entries
            assert [key async for key in view.keys(prefix="a")] == ["a"]
            assert [name async for name in view.collections()] == ["room"]
            assert [row async for row in room.items(prefix="b")] == [("b", None)]
            assert [key async for key in room.keys(start="b")] == ["b", "\xe9"]

    with trio.client() as db:
        db.create_keyspace("views")
        view = db.keyspace("views").as_json()
        room = view.collection("room")
        view.put_many(entries)
        room.put_many(entries)
        assert dict(view.items()) == dict(room.items()) == entries
        assert list(view.keys(prefix="a")) == ["a"]
        assert list(view.collections()) == ["room"]
        assert list(room.range(end="c", reverse=True, limit=1)) == [("b", None)]
        asyncio.run(through_the_async_client())
        view.delete_many(view.keys())
        assert (view.count(), room.count()) == (0, 3)


def test_the_range_command_deletes_no_more_than_its_limit(trio):
    with trio.client() as db:
        room = db.collection("limited").as_text()
        room.put_many(dict.fromkeys("abcde", "v"))
        words = ("range", "limited", "--reverse", "--limit", "2", "--delete")
        assert trio.run(*words) == (0, "deleted 2 keys\n")
        assert list(room.keys()) == ["a", "b", "c"]
