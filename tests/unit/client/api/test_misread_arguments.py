"""An argument that means something else in Django or Redis is refused before anything is sent."""

import math
from dataclasses import dataclass, make_dataclass

import pydantic
import pytest

import kvclient
from kvclient import ExpiresAt, InvalidRequest
from kvproto import kv_pb2 as pb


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
        assert db.get_or_set("k", pytest.fail, **options) == b"v"


@pytest.mark.parametrize("pattern", ["user:*:cart", "*:a", "*a", "a/*b", "a*:b", "a*", "a*b:*c"])
def test_a_pattern_is_refused_as_a_prefix_unless_it_is_bytes(db, pattern):
    for scan in (db.keys, db.as_json().items, db.count, lambda x: next(db.watch(x))):
        with pytest.raises(InvalidRequest, match="pattern"):
            scan(pattern)
    db.keys(pattern.encode())


def test_a_star_within_a_word_is_literal(db):
    db.keys("sum:2*3")
    db.put("a*", b"v")
    db.delete("a*")
    assert db.get("a*") is None


@pytest.mark.parametrize("pattern", ["*", "user:*", "user/*"])
def test_a_delete_refuses_a_pattern_unless_it_is_bytes(db, pattern):
    db.put_many({"first": b"v", pattern: b"v"})
    calls = (db, "delete_many"), (db.as_text(), "delete_many"), (db.collection("c"), "delete_range")
    for keys, instead in calls:
        with pytest.raises(InvalidRequest, match=instead):
            keys.delete(pattern)
        with pytest.raises(InvalidRequest):
            del keys[pattern]
        for batch in (["first", pattern], iter([pattern])):
            with pytest.raises(InvalidRequest):
                keys.delete_many(batch)
    assert db.get_many(["first", pattern]) == [b"v", b"v"]
    db.delete(pattern.encode())
    assert db.get(pattern) is None


@pytest.mark.parametrize(
    "erase",
    [
        lambda view: view.delete_many(view.keys()),
        lambda view: view.delete_many(sorted(view)),
        lambda view: [view.delete(key) for key, _ in view.items()],
    ],
    ids=["listing", "list", "loop"],
)
def test_a_view_deletes_a_listed_key_that_looks_like_a_pattern(db, cluster, erase):
    db.put("user:*", b"v")
    page = pb.ListResponse(entries=[pb.ListEntry(key=b"user:*", value=b"v")])
    for node in cluster.nodes:
        node.on_list = lambda _: page
    erase(db.as_text())
    assert db.get("user:*") is None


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
