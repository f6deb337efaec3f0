"""A typed key whose last member is gone is absent at once, for every call on plain values."""

from __future__ import annotations

import math
from itertools import count

import pytest

import kvclient
from kvproto import kv_pb2 as pb
from kvproto import kv_pb2_grpc
from tests.support.clients.wire import conditional

pytestmark = pytest.mark.slow

_NUMBERS = count()
EMPTYING = [
    [("SADD", "x"), ("SREM", "x")],
    [("HSET", "f", "v"), ("HDEL", "f")],
    [("ZADD", 1, "x"), ("ZPOPMIN",)],
    [("RPUSH", "x"), ("LPOP",)],
]


def locks(db, key):
    with db.lock(key):
        return True


CALLS = {
    "get": (lambda db, key: db.get(key), None),
    "get_record": (lambda db, key: db.get_record(key), None),
    "get_pieces": (lambda db, key: db.get_pieces(key), None),
    "get_many": (lambda db, key: db.get_many([key, "other", key]), [None] * 3),
    "get_count": (lambda db, key: db.get_count(key), 0),
    "get_latest": (lambda db, key: db.get_latest(key), None),
    "json": (lambda db, key: db.as_json().get(key, 7), 7),
    "ttl": (lambda db, key: db.ttl(key), None),
    "incr": (lambda db, key: (db.incr(key, 2), db.incr(key), db.get(key)), (2, 3, b"3")),
    "get_or_set": (lambda db, key: (db.get_or_set(key, lambda: b"v"), db.get(key)), (b"v", b"v")),
    "update": (lambda db, key: db.update(key, lambda old: old or b"v", merge=max), b"v"),
    "modify": (lambda db, key: db.modify(key, lambda old: old or b"v"), b"v"),
    "put_if": (lambda db, key: db.put_if(key, b"v", absent=True) and db.get(key), b"v"),
    "keep_ttl": (lambda db, key: (db.put(key, b"v", keep_ttl=True), db.get(key))[1], b"v"),
    "next_number": (lambda db, key: db.next_number(key), 1),
    "lock": (locks, True),
}


@pytest.fixture(scope="module")
def db(trio):
    with kvclient.Client(trio.seeds, timeout=10) as client:
        yield client


def emptied(db, commands=EMPTYING[0]):
    key = b"emptied:%d" % next(_NUMBERS)
    for name, *arguments in commands:
        db.run_commands([(name, key, *arguments)])
    return key


@pytest.mark.parametrize("name", CALLS)
def test_a_call_finds_an_emptied_key_absent(db, name):
    call, expected = CALLS[name]
    assert [call(db, emptied(db, each)) for each in EMPTYING] == [expected] * len(EMPTYING)


def test_touch_finds_an_emptied_key_absent_and_leaves_no_ttl_behind(db):
    key = emptied(db)
    assert not db.touch(key, ttl=600)
    db.set(key).add("y")
    assert db.ttl(key) == math.inf
    assert db.touch(key, ttl=600)


def test_a_key_with_members_still_has_its_type(db):
    db.set("full").add("x")
    with pytest.raises(kvclient.WrongType):
        db.incr("full")
    with pytest.raises(kvclient.PartialFailure) as failure:
        db.get_many([emptied(db), "full"])
    assert [*map(type, failure.value.errors.values())] == [kvclient.WrongType]
    assert "x" in db.set("full")


def test_the_unary_calls_find_an_emptied_key_absent(trio, db):
    with trio.channel("n2") as channel:
        stub = kv_pb2_grpc.KVStub(channel)
        assert not stub.Get(pb.GetRequest(key=emptied(db))).found
        assert stub.Increment(pb.IncrementRequest(key=emptied(db))).value == 1
        assert not stub.Touch(pb.TouchRequest(key=emptied(db), ttl_ms=600_000)).found
        assert conditional(channel, key=emptied(db), action=pb.ACTION_ADD).value == b"1"
