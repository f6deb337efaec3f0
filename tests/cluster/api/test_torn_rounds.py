"""`each_fault` applies a part of a call only if a node's death can."""

from contextlib import suppress

import pytest

from kvclient import KVError, Unavailable, Uncertain
from kvclient.testing import Cluster
from kvclient.testing.call_faults import tears
from kvclient.testing.call_faults.outcomes import Outcome
from kvnode.redis.values.commits import COMMIT_BYTES_MAX, COMMIT_WRITES_MAX
from tests.support.tiers import long_except

slow = pytest.mark.slow


def names(count):
    return [f"m{each:04}" for each in range(count)]


def scores(count):
    return dict.fromkeys(names(count), 1)


def run(*commands):
    return lambda db: db.run_commands(commands)


def members(count):
    return lambda db: db.sorted_set("k").update(scores(count))


def items(count):
    return run(("RPUSH", "k", *["x"] * count))


def nothing(_):
    pass


def size(db):
    command = {"hash": "HLEN", "set": "SCARD", "zset": "ZCARD", "list": "LLEN", "none": "EXISTS"}
    return db.run_commands([(command[db.run_commands([("TYPE", "k")])[0]], "k")])[0]


@pytest.fixture(scope="module")
def kit():
    with Cluster(3) as started:
        yield started


@pytest.fixture
def db(kit):
    with kit.client(timeout=30) as client:
        yield client


def states(kit, db, fill, write, look=size):
    """Return what `look` finds after each round."""
    found = {}
    for fault in kit.each_fault():
        fill(db)
        with fault, suppress(KVError):
            write(db)
        found[fault.outcome] = look(db)
    return found


def test_the_kit_has_the_limits_of_the_nodes():
    limits = tears.COMMIT_RECORDS, tears.COMMIT_BYTES
    assert limits == (COMMIT_WRITES_MAX, COMMIT_BYTES_MAX)


SCRIPT = "redis.call('SADD', KEYS[1], 'a') redis.call('SADD', KEYS[1], 'b')"
ATOMIC = {
    "a full commit": (nothing, lambda db: db.set("k").update(names(1_023), ttl=60), 0, 1_023),
    "a full commit of scores": (nothing, members(341), 0, 341),
    "put with ttl": (members(1), lambda db: db.sorted_set("k").put("a", 1, ttl=60), 1, 2),
    "incr of a field with ttl": (nothing, lambda db: db.hash("k").incr("a", 0.5, ttl=60), 0, 1),
    "incr without ttl": (members(1), lambda db: db.sorted_set("k").incr("a"), 1, 2),
    "a short range": (members(5), lambda db: db.sorted_set("k").discard_between(0, 1), 5, 0),
    "a short trim": (items(1_024), lambda db: db.list("k").trim(-1), 1_024, 1),
    "a trim of both ends": (items(5), lambda db: db.list("k").trim(1, 3), 5, 2),
    "ZPOPMIN": (members(3), run(("ZPOPMIN", "k", 2)), 3, 1),
    "ZADD NX": (nothing, run(("ZADD", "k", "nx", 1, "a", 2, "b")), 0, 2),
    "LREM": (items(3), run(("LREM", "k", 0, "x")), 3, 0),
    "a limited LREM": (items(1_030), run(("LREM", "k", -2, "x")), 1_030, 1_028),
    "one command": (nothing, run(("HSET", "k", "a", 1, "b", 2)), 0, 2),
    "one write among reads": (nothing, run(("TTL", "k"), ("SADD", "k", 1, 2), ("TTL", "k")), 0, 2),
    "a script": (nothing, run(("EVAL", SCRIPT, 1, "k")), 0, 2),
}


@slow
@pytest.mark.parametrize("name", long_except(ATOMIC, "a full commit", "a script", "a short trim"))
def test_a_write_in_one_commit_has_no_torn_round(kit, db, name):
    fill, write, before, after = ATOMIC[name]
    found = states(kit, db, fill, write)
    assert Outcome.PARTLY_APPLIED not in found
    assert {*found.values()} == {before, after}


TORN = {
    "set": (nothing, lambda db: db.set("k").update(names(1_024)), 1_023),
    "list": (nothing, lambda db: db.list("k").extend([b"x"] * 1_024), 1_023),
    "sorted set": (nothing, members(342), 341),
    "a long range": (members(520), lambda db: db.sorted_set("k").discard_between(0, 1), 9),
    "a long trim": (items(1_100), lambda db: db.list("k").trim(5, 6), 77),
    "many bytes": (nothing, run(("RPUSH", "k", *[bytes(100_000)] * 42)), 41),
    "a long LREM": (items(1_030), run(("lrem", "k", 0, "x")), 6),
}


@slow
@pytest.mark.parametrize("name", long_except(TORN, "sorted set", "list"))
def test_a_write_in_several_steps_has_a_round_with_only_the_first(kit, db, name):
    fill, write, torn = TORN[name]
    for fault in kit.each_fault(only=5):
        fill(db)
        with fault, suppress(Uncertain):
            write(db)
        found = fault.outcome, size(db)
    assert found == (Outcome.PARTLY_APPLIED, torn)


@slow
@pytest.mark.parametrize(
    ("fill", "write"),
    [
        (members(1), lambda db: db.sorted_set("k").incr("a", ttl=60)),
        (members(1), lambda db: db.sorted_set("k").keep_highest("a", 1, ttl=60, keep_ttl=True)),
        (run(("HSET", "k", "b", 1)), lambda db: db.hash("k").setdefault("a", b"1", ttl=60)),
    ],
    ids=["incr", "keep_highest", "setdefault"],
)
def test_a_conditional_write_can_store_only_its_ttl(kit, db, fill, write):
    found = states(kit, db, fill, write, lambda db: (size(db), db.hash("k").ttl() <= 61))
    assert found.pop(Outcome.PARTLY_APPLIED) == (1, True)
    assert {*found.values()} == {(1, False), (2, True)}


@slow
@pytest.mark.parametrize(
    ("write", "reply", "count"),
    [
        (lambda db: db.sorted_set("k").incr("a", 5, ttl=60), 5, 2),
        (lambda db: db.sorted_set("k").update(scores(400)), 399, 400),
    ],
    ids=["incr", "update"],
)
def test_resolve_completes_a_torn_write_and_counts_it_once(kit, db, write, reply, count):
    found = {}
    for fault in kit.each_fault():
        members(1)(db)
        with fault:
            try:
                result = write(db)
            except Uncertain as error:
                result = error.resolve()
            except Unavailable:
                result = write(db)
        found[fault.outcome] = result, size(db)
    assert Outcome.PARTLY_APPLIED in found
    assert found == dict.fromkeys(found, (reply, count))


@slow
def test_several_writes_tear_although_reads_surround_them(kit, db):
    write = run(("GET", "a"), ("SET", "a", 1), ("SET", "b", 1), ("GET", "b"))
    found = states(kit, db, nothing, write, lambda db: "".join(filter(db.get, "ab")))
    assert (found[Outcome.FIRST_REFUSED], found[Outcome.LAST_NEVER_APPLIED]) == ("b", "a")


@slow
def test_an_iterator_tears_between_its_groups(kit, db):
    sizes = set()
    for fault in kit.each_fault():
        with fault, suppress(KVError):
            db.set("k").update(iter(names(257)))
        sizes.add(size(db))
    assert sizes == {0, 256, 257}


@slow
def test_a_command_on_several_keys_tears_only_if_their_replicas_differ(kit, db):
    def counts(space):
        write = run(("MSET", *[word for key in names(20) for word in (key, 1)]))
        return states(kit, space, nothing, write, run(("EXISTS", *names(20))))

    assert Outcome.PARTLY_APPLIED not in counts(db)
    db.create_keyspace("single", n=1, r=1, w=1)
    assert [0] < counts(db.keyspace("single"))[Outcome.PARTLY_APPLIED] < [20]


@slow
@pytest.mark.parametrize("count", long_except([1, 1_030], 1))
def test_resolve_completes_a_push_and_stores_each_item_once(kit, db, count):
    items = [b"%d" % number for number in range(count)]
    for fault in kit.each_fault():
        with fault:
            try:
                length = db.list("k").extend(items)
            except Uncertain as error:
                length = error.resolve()
            except Unavailable:
                length = db.list("k").extend(items)
        assert (length, db.list("k").range()) == (count, items)
