"""An argument that means something else in Django or Redis is refused before anything is sent."""

import asyncio
import math
from dataclasses import dataclass, make_dataclass
from itertools import product

import pydantic
import pytest

import kvclient
from kvclient import ExpiresAt, InvalidRequest


@pytest.mark.parametrize("timeout", [300, 86_400.0])
def test_a_long_timeout_without_a_ttl_is_refused(db, cluster, timeout):
    for keys, value in ((db, b"v"), (db.as_text(), "v"), (db.collection("c"), b"v")):
        with pytest.raises(InvalidRequest, match="ttl="):
            keys.put("k", value, timeout=timeout)
        with pytest.raises(InvalidRequest, match="ttl="):
            keys.get_or_set("k", pytest.fail, timeout=timeout)
    assert not cluster.received


@pytest.mark.parametrize(
    "options", [{}, {"timeout": 299}, {"timeout": math.inf}, {"timeout": 300, "ttl": math.inf}]
)
def test_a_timeout_that_cannot_be_meant_as_a_ttl_is_accepted(cluster, options):
    with kvclient.Client(cluster.seeds, timeout=600) as db:
        db.put("k", b"v", **options)
        db.keyspace("brief").put("k", b"v")
        assert db.keyspace("brief").get_or_set("k", pytest.fail, **options) == b"v"


def test_a_timeout_of_get_or_set_needs_a_ttl_for_a_hit_and_for_a_miss(db, cluster):
    async def connect_and_call():
        other = kvclient.AsyncClient(cluster.seeds)
        try:
            await other.get_or_set("miss", pytest.fail, timeout=60)
        finally:
            await other.close()

    db.put("hit", b"v")
    for keys, key in product((db, db.as_text(), db.collection("c")), ("hit", "miss")):
        with pytest.raises(InvalidRequest, match="ttl="):
            keys.get_or_set(key, pytest.fail, timeout=60)
    with pytest.raises(InvalidRequest, match="ttl="):
        asyncio.run(connect_and_call())
    assert db.get_or_set("hit", pytest.fail, ttl=math.inf, timeout=60) == b"v"


def test_get_or_set_computes_if_no_node_can_say_whether_there_is_a_default_ttl(cluster):
    async def main():
        db = kvclient.AsyncClient(cluster.seeds)
        try:
            return await db.get_or_set("k", lambda: b"v", timeout=0.2)
        finally:
            await db.close()

    for node in cluster.nodes:
        node.kill()
    assert asyncio.run(main()) == b"v"


@pytest.mark.parametrize("pattern", ["user:*:cart", "*:a", "*a", "a/*b", "a*:b", "a*", "a*b:*c"])
def test_a_pattern_is_refused_as_an_unnamed_prefix_unless_it_is_bytes(db, pattern):
    view, room = db.as_json(), db.collection("room")
    scans = db.keys, db.items, db.rows, db.key_types, db.collections, db.collection_rows, db.watch
    scans += room.items, room.as_json().items
    for scan in (*scans, db.count, view.keys, view.items, view.collections, view.count):
        with pytest.raises(InvalidRequest, match="prefix="):
            scan(pattern)
        scan(pattern.encode())
        scan("sum:2*3")
    with pytest.raises(InvalidRequest, match="prefix="):
        asyncio.run(kvclient.AsyncClient("127.0.0.1:1").count(pattern))


@pytest.mark.parametrize("start", [0, -1])
def test_a_trim_that_keeps_an_item_in_redis_but_none_in_a_slice_is_refused(db, start):
    with pytest.raises(InvalidRequest, match="stop="):
        db.list("jobs").trim(start, 0)


@pytest.mark.parametrize(
    "row", [{}, {"name": 1}, {"ttl": 5}, {"name": 1, "timeout": 5}, {"items": {}}, {"scores": {}}]
)
def test_update_takes_no_names_as_keywords(db, row):
    for handle in (db.as_json().hash("k"), db.sorted_set("k")):
        with pytest.raises(TypeError, match="mapping"):
            handle.update(**row)
        with pytest.raises(TypeError, match="mapping"):
            handle.update({"a": 1}, other=1)


@pytest.mark.parametrize("duration", [60, 3_600, 60_000, 10**9 - 1])
def test_a_duration_is_refused_as_an_expiry_time(duration):
    with pytest.raises(InvalidRequest, match="ttl="):
        ExpiresAt(duration)


def test_a_negative_ttl_names_the_way_to_no_expiry(db):
    with pytest.raises(InvalidRequest, match=r"math\.inf"):
        db.put("k", b"v", ttl=-1)


def test_touch_takes_the_ttl_as_its_second_argument(db, cluster):
    db.put("k", b"v")
    db.as_text().touch("k", ExpiresAt(4_000_000_000_000))
    assert 4_000_000_000_000 in {row.expires_ms for row in cluster.received}


def test_a_plain_with_on_an_asyncio_lock_names_its_replacement():
    lock = kvclient.AsyncClient("127.0.0.1:1").lock("k")
    with pytest.raises(TypeError, match="async with"), lock:
        pass


@dataclass
class User:
    name: str
    age: int = 0


@dataclass
class Team:
    users: list[User]


class UserModel(pydantic.BaseModel):
    name: str
    age: int = 0


class NameModel(pydantic.BaseModel):
    name: str


@pytest.mark.parametrize(
    "other",
    [
        make_dataclass("Fewer", ["name"])("a"),
        make_dataclass("Partly", ["name", "email"])("a", "b"),
        make_dataclass("Same", ["name", "age"])("a", 1),
        make_dataclass("More", ["name", "age", "email"])("a", 1, "b"),
        NameModel(name="a"),
    ],
)
def test_an_instance_of_another_class_is_not_stored_as_the_model(db, cluster, other):
    for model, value in (
        (User, other),
        (User | None, other),
        (UserModel, other),
        (Team, Team([other])),
    ):
        with pytest.raises(TypeError):
            db.as_model(model).put("k", value)
    assert not cluster.received
