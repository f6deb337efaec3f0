"""Tests of the key browser's data, /keys.json, on real nodes."""

from __future__ import annotations

import json
from urllib.parse import urlencode

import pytest

from tests.support.processes.nodes import wait_for_topology

NAMES = [f"m{number:03}" for number in range(300)]


@pytest.fixture
def db(trio):
    with trio.client(timeout=60) as client:
        yield client


def view(nodes, name, *, status=200, **fields):
    found, body = nodes.page("n1", f"/keys.json?{urlencode({'view': name, **fields})}")
    assert found == status, body
    return json.loads(body)


def all_rows(nodes, name, **fields):
    rows, cursor = [], ""
    while True:
        page = view(nodes, name, cursor=cursor, **fields)
        page = page.get("members", page)
        assert len(page["rows"]) <= 50
        rows += page["rows"]
        if not (cursor := page["cursor"]):
            return rows


def test_a_listed_key_opens_with_its_value_ttl_and_replicas(trio, db):
    db.put(b"plain:\xff", b"a\n\xfe", ttl=600, w=3)
    (row,) = all_rows(trio, "keys", prefix="plain:")
    key = view(trio, "key", key=row["key"])
    assert key["value"] == {"size": 3, "parts": 0, "text": "a\n\\xfe", "hex": "610afe"}
    assert 0 < key["ttl_ms"] <= 600_000
    assert [each["node"] for each in key["replicas"]] == row["replicas"]
    assert {each["vote"] for each in key["replicas"]} == {key["versions"][0]["dot"]}


@pytest.mark.slow
def test_counters_conditional_values_and_absent_keys_are_distinguished(trio, db):
    db.incr("counter", 7)
    db.incr("overwritten")
    db.put("overwritten", b"text")
    db.put_if("conditional", b"mine", absent=True)
    db.put("deleted", b"v")
    db.delete("deleted")
    for name, expected in {
        "counter": ("counter", "7"),
        "overwritten": ("value", "text"),
        "conditional": ("conditional value", "mine"),
        "deleted": ("absent", None),
        "unknown": ("absent", None),
    }.items():
        key = view(trio, "key", key=name)
        assert (key["type"], key.get("value", {}).get("text")) == expected
        listed = [row["type"] for row in all_rows(trio, "keys", prefix=name)]
        assert listed == ([] if expected[0] == "absent" else [expected[0]])


@pytest.mark.slow
def test_an_emptied_key_is_absent_for_the_browser_the_client_the_cli_and_redis(trio, db):
    db.run_commands([
        ("HSET", "e:hash", "f", "v"), ("RPUSH", "e:list", "a"), ("SADD", "e:set", "a"),
        ("ZADD", "e:zset", 1, "a"), ("SADD", "e:kept", "a", "b"), ("XADD", "e:log", "1", "f", "v"),
    ])  # fmt: skip
    db.run_commands([
        ("HDEL", "e:hash", "f"), ("LPOP", "e:list"), ("SREM", "e:set", "a"),
        ("ZREM", "e:zset", "a"), ("SREM", "e:kept", "a"), ("XDEL", "e:log", "1-0"),
    ])  # fmt: skip
    assert sorted(row["key"] for row in all_rows(trio, "keys", prefix="e:")) == ["e:kept", "e:log"]
    assert {view(trio, "key", key=f"e:{each}")["type"] for each in ("hash", "list")} == {"absent"}
    assert sorted(db.keys("e:")) == [b"e:kept", b"e:log"]
    assert sorted(db.run_commands([("KEYS", "e:*")])[0]) == [b"e:kept", b"e:log"]
    assert db.count("e:") == 2
    assert trio.run("count", "e:")[1].split()[0] == "2"
    db.run_commands([("RPUSH", "e:list", "b")])
    assert db.count("e:") == 3


@pytest.mark.slow
@pytest.mark.parametrize(("size", "parts"), [(70_000, 0), (1_500_000, 3)])
def test_a_long_value_is_cut(trio, db, size, parts):
    db.run_commands([("SET", "long", b"x" * size)])
    value = view(trio, "key", key="long")["value"]
    assert (value["size"], value["parts"], value["text"]) == (size, parts, "x" * 65_536)


@pytest.mark.slow
def test_every_typed_key_is_paged_to_its_end(trio, db):
    numbered = list(enumerate(NAMES))
    db.run_commands([
        ("HSET", "t:hash", *(word for name in NAMES for word in (name, "v"))),
        ("SADD", "t:set", *NAMES),
        ("ZADD", "t:sorted set", *(word for pair in numbered for word in pair)),
        ("RPUSH", "t:list", *NAMES),
        *(("XADD", "t:stream", f"1-{at}", "f", name) for at, name in numbered[:60]),
        ("PFADD", "t:HyperLogLog", "a", "b"),
        ("EXPIRE", "t:hash", 600),
    ])  # fmt: skip
    expected = {
        "hash": [[name, "v"] for name in NAMES],
        "set": [[name] for name in NAMES],
        "sorted set": [[name, str(at)] for at, name in numbered],
        "list": [[str(at), name] for at, name in numbered],
        "stream": [[f"1-{at}", f"f={name}"] for at, name in numbered[:60]],
        "HyperLogLog": [],
    }
    assert {row["type"] for row in all_rows(trio, "keys", prefix="t:")} == expected.keys()
    for kind, rows in expected.items():
        key = view(trio, "key", key=f"t:{kind}")
        assert (key["type"], key["members"]["total"]) == (kind, len(rows) or 2)
        assert (key["ttl_ms"] > 0) is (kind == "hash")
        found = all_rows(trio, "key", key=f"t:{kind}")
        assert (sorted(found) if kind in ("hash", "set") else found) == rows
        assert ("error" in view(trio, "key", key=f"t:{kind}", cursor="ff")) is bool(rows)


@pytest.mark.slow
def test_a_collection_is_paged_in_key_order(trio, db):
    db.create_keyspace("chat")
    wait_for_topology(db)
    db.keyspace("chat").collection("room").put_many(dict.fromkeys(NAMES, b"v"))
    assert [row["key"] for row in all_rows(trio, "collections", keyspace="chat")] == ["room"]
    room = {"keyspace": "chat", "collection": "room"}
    assert [row["key"] for row in all_rows(trio, "keys", prefix="m1", **room)] == NAMES[100:200]
    assert view(trio, "key", key="m007", **room)["value"]["text"] == "v"


@pytest.mark.slow
def test_an_invalid_query_is_refused_with_a_reason(trio):
    for name in ("keys", "collections", "conflicts"):
        for cursor in ("z", "00", "02" * 40):
            assert view(trio, name, cursor=cursor, status=400)["error"]
    for key in ("", "k" * 5_000):
        assert "key" in view(trio, "key", key=key, status=400)["error"]
    assert "view must be" in view(trio, "other", status=400)["error"]
    assert "keyspace" in view(trio, "keys", keyspace=b"\xff", status=404)["error"]
