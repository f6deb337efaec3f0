"""The client program of the upgrade tests. It runs with the `kvclient` of any version.

    upgrade_client.py SEEDS write KIND...    store data of these kinds
    upgrade_client.py SEEDS check KIND...    assert that all of it reads back
    upgrade_client.py SEEDS change KIND...   write on top of that data, and assert the results
    upgrade_client.py SEEDS describe         print the nodes' versions, the ring and the hints
    upgrade_client.py SEEDS exercise PREFIX  make calls of many kinds on new keys
    upgrade_client.py SEEDS work PREFIX      write and read until standard input is closed
    upgrade_client.py SEEDS share PREFIX     likewise on typed keys that other clients use too

It imports only `kvclient` and the standard library. A kind is written only with calls that exist in
the first release that has that kind, and is checked and changed with those of the latest release.
The cluster needs a keyspace `carts` that keeps siblings, and for hints a keyspace `single` with one
replica.
"""

from __future__ import annotations

import itertools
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
HINTED = {f"hinted{number}": b"new" for number in range(60)}
HINTED_LARGE = {f"hinted large{n}": random.Random(n).randbytes(140_000) for n in range(24)}
HINTED_DELETES = [f"doomed{number}" for number in range(60)]
ALL_HINTED = (HINTED, HINTED_LARGE, HINTED_DELETES)
LIMIT_BYTES, FILLER = 1_000_000, bytes(10_000)
REWRITE = """
redis.call('ZINCRBY', KEYS[1], 2, 'ada')
return redis.call('HSETNX', KEYS[2], 'first', 'script')
"""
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
TYPED_CHANGES = {
    "HINCRBY hash visits 1": 8,
    "SADD set a b": 1,
    "ZPOPMIN ranks": [b"b", 1.0],
    "RPUSH list d": 3,
    "LPOP list": b"b",
    "XADD stream 2-1 f v": b"2-1",
    "XLEN stream": 2,
    "PFADD seen a d": 1,
    "PFCOUNT seen": 4,
}


def write_values(db):
    db.put_many(dict.fromkeys(VALUES, b"overwritten"))
    db.put_many(VALUES)
    for key in DELETED:
        db.delete(key)


def check_values(db):
    assert db.get_many(list(VALUES)) == [None if k in DELETED else v for k, v in VALUES.items()]


def change_values(db):
    db.put_many(dict.fromkeys(KEYS[:20], b"changed"))
    db.delete(KEYS[20])
    assert db.get_many(KEYS[:21]) == [*[b"changed"] * 20, None]


def write_large_values(db):
    for key, value in LARGE.items():
        db.put(key, value)


def check_large_values(db):
    for key, value in LARGE.items():
        assert db.get(key) == value, key


def change_large_values(db):
    for key, value in LARGE.items():
        db.put(key, value[::-1])
        assert db.get(key) == value[::-1], key


def write_ttls(db):
    db.put("expires tomorrow", b"v", ttl=DAY_S)
    db.put("expired", b"v", ttl=0.05)
    while db.get("expired") is not None:
        time.sleep(0.01)


def check_ttls(db):
    assert db.get_many(["expires tomorrow", "expired"]) == [b"v", None]
    assert DAY_S / 2 < db.ttl("expires tomorrow") <= DAY_S + 1


def change_ttls(db):
    assert not db.touch("expired", ttl=DAY_S)
    assert db.touch("expires tomorrow", ttl=3 * DAY_S)
    assert db.ttl("expires tomorrow") > 2 * DAY_S


def write_siblings(db):
    carts = db.keyspace("carts")
    carts.put("cart", b"empty")
    context = carts.get_record("cart").context
    for value in (b"milk", b"tea"):
        db.start_session().keyspace("carts").put("cart", value, context=context)


def check_siblings(db):
    siblings = db.keyspace("carts").get_record("cart").siblings
    assert sorted(sibling.value for sibling in siblings) == [b"milk", b"tea"]


def change_siblings(db):
    carts = db.keyspace("carts")
    carts.put("cart", b"milk and tea", context=carts.get_record("cart").merged)
    assert carts.get("cart") == b"milk and tea"


def write_collections(db):
    collection = db.collection("room")
    collection.put_many(ENTRIES)
    collection.delete_range("0100", "0110")


def check_collections(db):
    expected = [(key, value) for key, value in ENTRIES.items() if not b"0100" <= key < b"0110"]
    assert [tuple(row) for row in db.collection("room").range()] == expected


def change_collections(db):
    collection = db.collection("room")
    collection.put("0105", b"back")
    assert [key for key, _ in collection.range("0099", "0111")] == [b"0099", b"0105", b"0110"]


def write_counters(db):
    db.incr("visits", 50)
    db.decr("visits", 8)
    db.incr("window", ttl=DAY_S)


def check_counters(db):
    assert (db.get_count("visits"), db.get_count("window")) == (42, 1)
    assert DAY_S / 2 < db.ttl("window") <= DAY_S + 1


def change_counters(db):
    db.incr("visits", 8)
    assert db.get_count("visits") == 50


def write_touches(db):
    db.put("touched", b"v", ttl=DAY_S)
    assert db.touch("touched", ttl=10 * DAY_S)


def check_touches(db):
    assert db.get("touched") == b"v"
    assert 9 * DAY_S < db.ttl("touched") <= 10 * DAY_S + 1


def change_touches(db):
    assert db.touch("touched", ttl=DAY_S)
    assert db.ttl("touched") <= DAY_S + 1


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


def change_keyspaces(db):
    db.keyspace("sessions").put("new", b"v")
    assert DAY_S / 2 < db.keyspace("sessions").ttl("new") <= DAY_S + 1
    db.create_keyspace("orders")
    db.keyspace("orders").put("k", b"v")
    assert db.keyspace("orders").get("k") == b"v"


def write_conditionals(db):
    db.put_if("owner", b"first", absent=True)
    db.put_if("owner", b"second", equals=b"first")
    db.put_if("released", b"v", absent=True)
    db.delete_if("released", equals=b"v")


def check_conditionals(db):
    assert db.get_latest("owner").value == b"second"
    assert db.get_latest("released") is None


def change_conditionals(db):
    assert raises(kvclient.ConditionFailed, db.put_if, "owner", b"third", absent=True)
    db.put_if("owner", b"third", equals=b"second")
    db.put_if("released", b"again", absent=True)
    assert [db.get_latest(key).value for key in ("owner", "released")] == [b"third", b"again"]


def write_typed_keys(db):
    assert_replies(db, TYPED_WRITES)


def check_typed_keys(db):
    assert_replies(db, TYPED_READS)


def change_typed_keys(db):
    assert_replies(db, TYPED_CHANGES)


def write_locks(db):
    with db.lock("free lock") as lease:
        db.put("last token", b"%d" % lease.token)
    db.lock("held lock", ttl=3_600, renew=False).acquire()


def check_locks(db):
    assert raises(kvclient.LockTimeout, db.lock("held lock", wait=0).__enter__)


def change_locks(db):
    with db.lock("free lock", wait=0) as lease:
        assert lease.token > int(db.get("last token"))


def write_feeds(db):
    db.create_keyspace("catalog", feed=DAY_S)
    catalog = db.keyspace("catalog")
    catalog.put("gone", b"v")
    db.put("cursor", catalog.changes().cursor.encode())
    catalog.put("fig", b"3")
    catalog.delete("gone")


def check_feeds(db):
    found = changes_since_the_cursor(db)
    assert found == {b"fig": b"3", b"gone": None}, found


def change_feeds(db):
    db.keyspace("catalog").put("date", b"5")
    found = changes_since_the_cursor(db)
    assert found == {b"fig": b"3", b"gone": None, b"date": b"5"}, found


def changes_since_the_cursor(db):
    found = {}
    for page in db.keyspace("catalog").watch(cursor=db.get("cursor").decode(), wait=0):
        found |= {change.key: change.value for change in page.changes}
        if page.caught_up:
            return found
    raise AssertionError("the feed has ended")


def write_size_limits(db):
    """Fill 80% of the limit. A collection has all its entries on the same nodes."""
    db.create_keyspace("limited", max_bytes=LIMIT_BYTES)
    db.keyspace("limited").collection("c").put_many({f"old{n}": FILLER for n in range(80)})


def check_size_limits(db):
    assert db.topology.keyspaces["limited"].max_bytes == LIMIT_BYTES
    assert [value for _, value in db.keyspace("limited").collection("c").range()] == [FILLER] * 80


def change_size_limits(db):
    """Another 40% exceed the limit only if the nodes still count the first 80%."""
    collection, deadline = db.keyspace("limited").collection("c"), time.monotonic() + 60
    for number in itertools.count():
        if raises(kvclient.StorageFull, collection.put, f"new{number % 40}", FILLER):
            return
        assert time.monotonic() < deadline, "the limit is not enforced"
        time.sleep(0.01)


def write_fractions(db):
    db.hash("prices").incr("fig", 2)
    db.hash("prices").incr("fig", 0.25)


def check_fractions(db):
    assert db.hash("prices").get("fig") == b"2.25"


def change_fractions(db):
    assert db.hash("prices").incr("fig", 0.5) == 2.75


def write_rewrites(db):
    """A script changes members that a single command would change by Paxos."""
    assert db.run_commands([["EVAL", REWRITE, 2, "scores", "origins"]]) == [1]


def check_rewrites(db):
    assert [*db.sorted_set("scores").items()] == [(b"ada", 2)]
    assert db.hash("origins").get("first") == b"script"


def change_rewrites(db):
    assert db.sorted_set("scores").incr("ada") == 3
    assert db.hash("origins").setdefault("first", b"other") == b"script"


def people(db):
    return db.table("people", indexes={"city": kvclient.Index("city")})


def ids_in(db, city):
    return [name for name, _ in people(db).find(city=city)]


def write_tables(db):
    people(db).put("ada", {"city": "Paris"})
    people(db).put_many({"ada": {"city": "London"}, "bob": {"city": "Paris"}})


def check_tables(db):
    assert ids_in(db, "Paris") == ["bob"]


def change_tables(db):
    people(db).put("bob", {"city": "London"})
    assert ids_in(db, "London") == ["ada", "bob"]
    assert ids_in(db, "Paris") == []


def write_conflicts(db):
    """Leave a settled conflict, whose losing value is only in the conflict log."""
    db.put("contested", b"first")
    context = db.get_record("contested").context
    for value in (b"left", b"right"):
        db.start_session().put("contested", value, context=context)
    while not db.conflicts("default", state="settled"):
        time.sleep(0.1)


def check_conflicts(db):
    (logged,) = [x for x in db.conflicts("default", state="settled") if x.key == b"contested"]
    assert {db.get("contested"), *(each.value for each in logged.siblings)} == {b"left", b"right"}


def write_outdated_values(db):
    db.keyspace("single").put_many(dict.fromkeys([*HINTED, *HINTED_DELETES], b"old"))


def check_outdated_values(db):
    assert {*db.keyspace("single").get_many([*HINTED, *HINTED_DELETES])} == {b"old"}


def write_hints(db):
    """Replace the outdated values. If a key's only replica is down, a hint is its only new copy."""
    single = db.keyspace("single")
    single.put_many(HINTED | HINTED_LARGE)
    for key in HINTED_DELETES:
        single.delete(key)


def check_hints(db):
    single = db.keyspace("single")
    assert single.get_many([*HINTED, *HINTED_DELETES]) == [*HINTED.values(), *[None] * 60]
    assert [key for key, value in HINTED_LARGE.items() if single.get(key) != value] == []


def write_users(db):
    db.create_user("ada", rights=["read"])
    db.create_user("shop", password="secret", rights=[kvclient.Right("write", "default", "cart:")])


def raises(error, function, *arguments, **options):
    try:
        function(*arguments, **options)
    except error:
        return True
    return False


def assert_replies(db, expected):
    replies = db.run_commands([command.split() for command in expected])
    assert replies == list(expected.values()), replies


def exercise(db, prefix):
    """Make the calls in which nodes cooperate most, on enough keys that each node coordinates."""
    names = [f"{prefix}:{number}:" for number in range(6)]
    for name in names:
        jobs, tags, ranks = db.list(name + "l"), db.set(name + "s"), db.sorted_set(name + "z")
        jobs.append(b"a", ttl=3_600)
        jobs.append(b"b", ttl=9_000, keep_ttl=True)
        assert 0 < db.ttl(name + "l") <= 3_601
        assert jobs.move(name + "m", wait=1) == db.list(name + "m")[0] == b"a"
        assert jobs.popleft() == b"b"
        tags.add(b"c")
        assert tags.pop() == b"c"
        ranks.put(b"d", 1)
        assert ranks.pop_min(wait=1) == (b"d", 1)
        counts = db.hash(name + "h")
        assert [counts.incr("e", 6), counts.incr("f", 0.25), counts.incr("f", 0.5)] == [
            6,
            0.25,
            0.75,
        ]
        assert counts.pop("e") == b"6"
        db.hyperloglog(name + "p").add("a", ttl=3_600)
        assert 0 < db.ttl(name + "p") <= 3_601
        db.put_if(name + "v", b"first", absent=True)
        assert raises(kvclient.ConditionFailed, db.put_if, name + "v", b"other", absent=True)
        db.put_if(name + "v", b"second", equals=b"first")
        assert_replies(db, {f"GET {name}v": b"second", f"INCR {name}n": 1})
        db.collection(prefix).put(name, b"v")
    db.hash("total").incr("f", 0.25)
    listed = [key.decode() for key in db.keys(prefix)]
    assert sorted(listed) == [name + each for name in names for each in "hmnpv"], listed
    assert [key.decode() for key, _ in db.collection(prefix).range()] == names
    assert prefix.encode() in [*db.collections()]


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


def describe(db):
    """Return each running node's version, the ring, and the number of hints on each node."""
    return {
        "versions": {name: each.version for name, each in db.status(timeout=20).items() if each},
        "walks": [[*walk] for walk in db.topology.walks],
        "hints": {
            name: sum(each.pending for each in ledgers)
            for name, ledgers in db.hints(timeout=20).items()
            if ledgers is not None
        },
    }


def run(db, action, kinds):
    """Write, check or change the data of these kinds."""
    for kind in kinds:
        globals()[f"{action}_{kind}"](db)


if __name__ == "__main__":
    seeds, action, *arguments = sys.argv[1:]
    with kvclient.Client(seeds, timeout=20) as client:
        if action in ("exercise", "work", "share"):
            globals()[action](client, *arguments)
        elif action == "describe":
            print(json.dumps(describe(client)))
        else:
            run(client, action, arguments)
