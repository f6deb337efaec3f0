"""No reader finds half of a command when space runs out, keys are evicted or keys expire.

Clients on three nodes use the same keys. A soak multiplies the sizes by ten.
"""

import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

import kvclient
from tests.support.clients.resp import Error, RespClient
from tests.support.measurements import report_measurements
from tests.support.processes.nodes import NO_SUSPICION, until, wait_for_topology
from tests.support.scale import scaled

pytestmark = pytest.mark.slow

SCALE = scaled(1, soak=10)
FIELDS = 300 * SCALE
MOVE_JOB = "redis.call('rpush', KEYS[2], redis.call('lpop', KEYS[1]))"
WITH_AND_WITHOUT_N3 = pytest.mark.parametrize("names", ["n1 n2 n3", "n1 n2"])
PATIENT = NO_SUSPICION + "timeout_ms = 60000\nscript_ms = 60000\nwaiting_target_ms = 60000\n"
"""Limits that a loaded machine does not reach, because a command that times out is not whole."""


@pytest.fixture(scope="module")
def _survivors(module_cluster):
    return module_cluster(start=False, settings=PATIENT)


def hset(key, size=FIELDS, value=b"v" * 20):
    return ["HSET", key, *[each for n in range(size) for each in (b"f%d" % n, value)]]


def is_refused(reply):
    """Return whether a reply is OOM. Any other error fails the test."""
    assert not isinstance(reply, Error) or reply.code == "OOM", reply
    return isinstance(reply, Error)


def connect(stack, nodes, names, keyspace):
    """Return two connections for each of the named nodes."""
    addresses = [nodes.node(name).address for name in 2 * names.split()]
    clients = [stack.enter_context(RespClient(each, timeout=300)) for each in addresses]
    assert all(redis("SELECT", keyspace) == b"OK" for redis in clients)
    return clients


def in_parallel(clients, work):
    with ThreadPoolExecutor(len(clients)) as pool:
        return sum(pool.map(work, clients, range(len(clients))), Counter())


def create(nodes, names, keyspace, **settings):
    """Create a keyspace, and kill n3 unless it is among `names`."""
    with nodes.client(timeout=60) as db:
        db.create_keyspace(keyspace, **settings)
        wait_for_topology(db)
    if "n3" not in names:
        nodes.kill("n3")
        until(lambda: all(len(nodes.peers_up(x)) == 1 for x in names.split()), what="the failure")
    return keyspace


def fill_while_replacing(clients, filler):
    """Replace keys and move jobs from all clients, until each has been refused a few times."""
    first, jobs = clients[0], [b"job%d" % n for n in range(50 * len(clients))]
    setup = [
        "ZADD totals 0 a 0 b",
        "ZADD today 1 a 1 b",
        "RPUSH list x y",
        ["RPUSH", "todo", *jobs],
    ]
    assert first.pipeline(setup) == [2, 2, 2, len(jobs)]

    def work(redis, number):
        counts = Counter()
        for turn in range(50):
            refused = is_refused(redis(*hset(key := f"{number}:{turn}", value=filler)))
            assert redis("HLEN", key) == (0 if refused else FIELDS)
            counts["refused"] += refused
            counts["unions"] += not is_refused(redis("ZUNIONSTORE totals 2 totals today"))
            is_refused(redis.pipeline(["MULTI", "DEL list", "RPUSH list x y", "EXEC"])[-1])
            counts["moved"] += not is_refused(redis("EVAL", MOVE_JOB, 2, "todo", "done"))
            reads = ["MULTI", "ZCARD totals", "LLEN list", "LLEN todo", "LLEN done", "EXEC"]
            totals, items, todo, done = redis.pipeline(reads)[-1]
            assert (totals, items, todo + done) == (2, 2, len(jobs))
            if counts["refused"] == 2:
                return counts
        raise AssertionError("the space did not run out")

    counts = in_parallel(clients, work)
    assert float(first("ZSCORE totals a")) == counts["unions"]
    assert first("LLEN done") == counts["moved"]
    assert first.pipeline(["RPOP list", "ZPOPMIN today", "DEL totals"])[::2] == [b"y", 1]
    return counts


@WITH_AND_WITHOUT_N3
def test_a_keyspace_fills_up(survivors, names):
    keyspace = create(survivors, names, f"full{len(names)}", max_bytes=100_000 * SCALE)
    with ExitStack() as stack:
        counts = fill_while_replacing(connect(stack, survivors, names, keyspace), b"v" * 20)
    report_measurements("whole commands in a full keyspace", **counts)
    with survivors.client("n1", "n2", timeout=60) as db:
        typed = db.keyspace(keyspace).hash("typed")
        if "n3" in names:  # Otherwise the client would wait for that node.
            with pytest.raises(kvclient.StorageFull):
                typed.update({b"%d" % n: b"v" for n in range(300)})
        assert len(typed) == 0


@pytest.mark.long
def test_nodes_in_memory_fill_up(cluster):
    nodes = cluster(3, settings=f"{PATIENT}memory_store_bytes = {6_000_000 * SCALE}\n")
    with ExitStack() as stack:
        counts = fill_while_replacing(connect(stack, nodes, "n1 n2 n3", 0), b"v" * 1_000)
    report_measurements("whole commands in full memory", **counts)


def test_commands_that_outgrow_the_memory_finish(cluster):
    nodes = cluster(3, settings=f"{PATIENT}memory_store_bytes = 2000000\n")

    def work(redis, number):
        refused = is_refused(redis(*hset(number, 500, b"v" * 8_000)))
        assert redis("HLEN", number) == (0 if refused else 500)
        return Counter(applied=not refused)

    with ExitStack() as stack:
        assert in_parallel(connect(stack, nodes, "n1 n2 n3", 0)[:3], work)["applied"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("names", "is_isolated"),
    [("n1 n2 n3", True), ("n1 n2 n3", False), ("n1 n2", False)],
)
def test_hashes_are_evicted_whole(survivors, names, is_isolated):
    settings = {"max_bytes": 40_000 * SCALE, "evict": "lru", "isolate_commands": is_isolated}
    keyspace = create(survivors, names, f"cache{len(names)}{int(is_isolated)}", **settings)

    def work(redis, number):
        rng, counts = random.Random(number), Counter()
        for turn in range(3):
            # Without isolation a reader may see another client's command, so the keys differ.
            key = f"{rng.randrange(8)}" if is_isolated else f"{number}:{turn}"
            reply = redis(*hset(key))
            assert reply in (0, FIELDS)
            size = len(redis("HGETALL", key)) // 2
            assert size in (0, FIELDS)
            counts["written"] += 1
            counts["created"] += reply == FIELDS
        return counts

    with ExitStack() as stack:
        clients = connect(stack, survivors, names, keyspace)
        counts = in_parallel(clients, work)
        keys = [*map(str, range(8)), *[f"{x}:{y}" for x in range(6) for y in range(3)]]
        assert {clients[0]("HLEN", key) for key in keys} <= {0, FIELDS}
        until(lambda: sum(clients[0]("EXISTS", key) for key in keys) <= 4, what="the evictions")
    report_measurements("whole commands in a cache", **counts)


@pytest.mark.long
@WITH_AND_WITHOUT_N3
def test_keys_expire_between_transactions(survivors, names):
    keyspace = create(survivors, names, f"expiring{len(names)}")
    prefixes = ("hash", "list", "count")

    def work(redis, number):
        counts = Counter()
        for turn in range(3):
            keys = fields, items, count = [f"{each}{(number + turn) % 2}" for each in prefixes]
            # The keys get their expiry first, and it passes while the other commands run.
            create = [["HSET", fields, "a", 1], ["RPUSH", items, "a"], ["INCR", count]]
            expire = [["PEXPIRE", key, 5 * turn + 1, "NX"] for key in keys]
            add = [hset(fields, FIELDS // 2), ["RPUSH", items, "b"], ["INCR", count]]
            read = [["HLEN", fields], ["LLEN", items], *[["PTTL", key] for key in keys]]
            replies = redis.pipeline(["MULTI", *create, *expire, *add, *read, "EXEC"])[-1]
            total, size, length, *ttls = replies[8:]
            assert (size, length) == (FIELDS // 2 + 1, total), replies
            assert len(set(ttls)) == 1 and ttls[0] > 0, replies
            counts["transactions"] += 1
            counts["after an expiry"] += total == 2
        return counts

    with ExitStack() as stack:
        clients = connect(stack, survivors, names, keyspace)
        counts = in_parallel(clients, work)
        time.sleep(0.02)  # This is longer than every TTL.
        for number in "01":
            reads = [f"HLEN hash{number}", f"LLEN list{number}", f"GET count{number}"]
            assert clients[0].pipeline(reads) == [0, 0, None]
    assert counts["after an expiry"] > 2
    report_measurements("whole commands across expiries", **counts)
