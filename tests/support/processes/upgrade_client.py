"""The client program of the upgrade tests. It runs with the `kvclient` of any version.

    upgrade_client.py SEEDS write KIND...    store data of these kinds
    upgrade_client.py SEEDS check KIND...    assert that all of it reads back
    upgrade_client.py SEEDS work PREFIX      write and read until standard input is closed
    upgrade_client.py SEEDS share PREFIX     likewise on typed keys that other clients use too

It imports only `kvclient` and the standard library, and each kind uses only calls that exist in the
first release that has that kind. The cluster needs a keyspace `carts` that keeps siblings.
"""

from __future__ import annotations

import json
import random
import sys
import threading
import time

import kvclient

KEYS = [f"k{number}" for number in range(400)]
VALUES = {key: key.encode() for key in KEYS} | {"empty": b"", "binary": bytes(range(256))}
DELETED = KEYS[::7]
# The sizes are above the thresholds for blob files, the bulk stream and chunks, and the maximum.
LARGE = {f"large{size}": random.Random(size).randbytes(size) for size in (70_000, 300_000, 1 << 20)}
ENTRIES = {b"%04d" % number: b"entry %d" % number for number in range(300)}
DAY_S = 86_400
TYPED_WRITES = {
    "HSET hash name ada": 1,
    "HINCRBY hash visits 7": 7,
    "SADD set a b": 2,
    "SREM set a": 1,
    "ZADD ranks 2 a 1 b": 2,
    "RPUSH list a b c": 3,
    "LPOP list": b"a",
    "XADD stream 1-1 f v": b"1-1",
    "PFADD seen a b c": 1,
}
TYPED_READS = {
    "HMGET hash name visits": [b"ada", b"7"],
    "SMEMBERS set": [b"b"],
    "ZRANGE ranks 0 -1": [b"b", b"a"],
    "LRANGE list 0 -1": [b"b", b"c"],
    "XRANGE stream - +": [[b"1-1", [b"f", b"v"]]],
    "PFCOUNT seen": 3,
}


def write_values(db):
    db.put_many(dict.fromkeys(VALUES, b"overwritten"))
    db.put_many(VALUES)
    for key in DELETED:
        db.delete(key)


def check_values(db):
    assert db.get_many(list(VALUES)) == [None if k in DELETED else v for k, v in VALUES.items()]


def write_large_values(db):
    for key, value in LARGE.items():
        db.put(key, value)


def check_large_values(db):
    for key, value in LARGE.items():
        assert db.get(key) == value, key


def write_ttls(db):
    db.put("expires tomorrow", b"v", ttl=DAY_S)
    db.put("expired", b"v", ttl=0.05)
    while db.get("expired") is not None:
        time.sleep(0.01)


def check_ttls(db):
    assert db.get_many(["expires tomorrow", "expired"]) == [b"v", None]
    if hasattr(db, "ttl"):
        assert DAY_S / 2 < db.ttl("expires tomorrow") <= DAY_S + 1


def write_siblings(db):
    carts = db.keyspace("carts")
    carts.put("cart", b"empty")
    context = carts.get_record("cart").context
    for value in (b"milk", b"tea"):
        db.start_session().keyspace("carts").put("cart", value, context=context)


def check_siblings(db):
    siblings = db.keyspace("carts").get_record("cart").siblings
    assert sorted(sibling.value for sibling in siblings) == [b"milk", b"tea"]


def write_collections(db):
    collection = db.collection("room")
    collection.put_many(ENTRIES)
    collection.delete_range("0100", "0110")


def check_collections(db):
    expected = [(key, value) for key, value in ENTRIES.items() if not b"0100" <= key < b"0110"]
    assert [tuple(row) for row in db.collection("room").range()] == expected


def write_counters(db):
    db.incr("visits", 50)
    db.decr("visits", 8)
    db.incr("window", ttl=DAY_S)


def check_counters(db):
    assert (db.get_count("visits"), db.get_count("window")) == (42, 1)
    assert DAY_S / 2 < db.ttl("window") <= DAY_S + 1


def write_touches(db):
    db.put("touched", b"v", ttl=DAY_S)
    assert db.touch("touched", ttl=10 * DAY_S)


def check_touches(db):
    assert db.get("touched") == b"v"
    assert 9 * DAY_S < db.ttl("touched") <= 10 * DAY_S + 1


def write_keyspaces(db):
    db.create_keyspace("sessions")
    db.keyspace("sessions").put("dropped", b"v")
    db.drop_keyspace("sessions")
    db.create_keyspace("sessions", resolve="newest")
    db.alter_keyspace("sessions", ttl=DAY_S)
    db.keyspace("sessions").put("kept", b"v")


def check_keyspaces(db):
    sessions = db.keyspace("sessions")
    assert dict(sessions.items()) == {b"kept": b"v"}
    assert DAY_S / 2 < sessions.ttl("kept") <= DAY_S + 1


def write_conditionals(db):
    db.put_if("owner", b"first", absent=True)
    db.put_if("owner", b"second", equals=b"first")
    db.put_if("released", b"v", absent=True)
    db.delete_if("released", equals=b"v")


def check_conditionals(db):
    assert db.get_latest("owner").value == b"second"
    assert db.get_latest("released") is None


def write_typed_keys(db):
    assert_replies(db, TYPED_WRITES)


def check_typed_keys(db):
    assert_replies(db, TYPED_READS)


def assert_replies(db, expected):
    replies = db.run_commands([command.split() for command in expected])
    assert replies == list(expected.values()), replies


def work(db, prefix):
    """Write, read and delete keys until standard input is closed. Every operation must succeed."""
    is_over = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), is_over.set()), daemon=True).start()
    turn = 0
    while not is_over.wait(0.03):
        turn += 1
        key, value = f"{prefix}{turn % 50}", b"%d" % turn
        db.put(key, value)
        assert db.get(key) == value, (key, value)
        if turn % 5 == 0:
            db.delete(key)
            assert db.get(key) is None, key
        if turn == 1:
            print("started", flush=True)


def share(db, prefix):
    """Use typed keys until standard input is closed, and print what the calls have done.

    Only a push, a pop or an increment may be uncertain. Every other call must succeed.
    """
    is_over = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), is_over.set()), daemon=True).start()
    done = {"pushed": [], "popped": [], "increments": 0, "uncertain": 0, "turns": 0}
    cart, tags, ranks = db.hash("shared cart"), db.set("shared tags"), db.sorted_set("shared ranks")
    while not is_over.wait(0.03):
        turn = done["turns"] = done["turns"] + 1
        name, previous = (f"{prefix}{each}".encode() for each in (turn, turn - 1))
        cart.put(name, name)
        tags.add(name)
        ranks.put(name, turn)
        for each in (cart, tags, ranks):
            each.discard(previous)
        assert (cart.get(name), cart.get(previous)) == (name, None), name
        try:
            db.hash("shared counts").incr("turns")
            done["increments"] += 1
            db.list("shared jobs").append(name)
            done["pushed"].append(name.decode())
            if turn % 2 == 0 and (job := db.list("shared jobs").popleft()):
                done["popped"].append(job.decode())
        except kvclient.Uncertain:
            done["uncertain"] += 1
        if turn == 1:
            print("started", flush=True)
    print(json.dumps(done))


def run(db, action, kinds):
    """Write or check the data of these kinds."""
    for kind in kinds:
        globals()[f"{action}_{kind}"](db)


if __name__ == "__main__":
    seeds, action, *arguments = sys.argv[1:]
    with kvclient.Client(seeds, timeout=20) as client:
        if action in ("work", "share"):
            globals()[action](client, *arguments)
        else:
            run(client, action, arguments)
