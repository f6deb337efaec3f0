"""The table that opens docs/guarantees.md is true of real nodes.

The column for one fault is compared with the rows that test_every_call.py runs. The other two
columns are run here, on keys that have the same three replicas.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import pytest

from kvclient import Client, Timeout, Unavailable, Uncertain
from kvclient.testing import Cluster
from kvproto.formats.token import partition_of, token
from tests.support.call_table.plain_rows import PLAIN_ROWS
from tests.support.call_table.typed_rows import TYPED_ROWS

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[3] / "docs/guarantees.md").read_text().split("\n## ")[0]
TABLE = [line.split(" | ")[1:] for line in PAGE.splitlines() if line.startswith("| ")][1:]
SETUPS = {
    "Client": lambda db, key: db.put(key, b"1"),
    "RemoteHash": lambda db, key: db.hash(key).update({"a": b"1", "b": b"2"}),
    "RemoteSet": lambda db, key: db.set(key).update([b"a", b"b"]),
    "RemoteSortedSet": lambda db, key: db.sorted_set(key).update({b"a": 1, b"b": 2}),
    "RemoteList": lambda db, key: db.list(key).extend([b"a", b"b", b"c"]),
}
CALLS = [
    {
        "Client.put": lambda db, key: db.put(key, b"2"),
        "Client.delete": lambda db, key: db.delete(key),
        "Client.incr": lambda db, key: db.incr(key),
    },
    {
        "Client.get": lambda db, key: db.get(key),
        "Client.touch": lambda db, key: db.touch(key, ttl=3_600),
        "Client.update": lambda db, key: db.update(key, lambda _: b"2", merge=max),
        "Client.put keep_ttl": lambda db, key: db.put(key, b"2", keep_ttl=True),
    },
    {
        "Client.put_if": lambda db, key: db.put_if(key, b"2", equals=b"1"),
        "Client.next_number": lambda db, key: db.next_number(key),
    },
    {"Client.count": lambda db, _: db.count()},
    {
        "RemoteHash.put": lambda db, key: db.hash(key).put("c", b"3"),
        "RemoteHash.discard": lambda db, key: db.hash(key).discard("a"),
        "RemoteHash.incr": lambda db, key: db.hash(key).incr("c"),
        "RemoteHash.incr float": lambda db, key: db.hash(key).incr("a", 0.5),
        "RemoteSet.add": lambda db, key: db.set(key).add(b"c"),
        "RemoteSortedSet.put": lambda db, key: db.sorted_set(key).put(b"a", 3),
        "RemoteList.append": lambda db, key: db.list(key).append(b"d"),
    },
    {
        "RemoteHash.get": lambda db, key: db.hash(key).get("a"),
        "RemoteHash.items": lambda db, key: dict(db.hash(key).items()),
        "RemoteHash.clear": lambda db, key: db.hash(key).clear(),
        "RemoteHash.expire": lambda db, key: db.hash(key).expire(3_600),
        "RemoteHash.pop": lambda db, key: db.hash(key).pop("a"),
    },
    {
        "RemoteList.popleft": lambda db, key: db.list(key).popleft(),
        "RemoteSortedSet.incr": lambda db, key: db.sorted_set(key).incr(b"a"),
        "RemoteHash.setdefault": lambda db, key: db.hash(key).setdefault("c", b"3"),
    },
    {"RemoteList.trim": lambda db, key: db.list(key).trim(1)},
    {
        "RemoteList.remove": lambda db, key: db.list(key).remove(b"a"),
        "RemoteSet.pop": lambda db, key: db.set(key).pop(),
        "RemoteSortedSet.pop_min": lambda db, key: db.sorted_set(key).pop_min(),
    },
]
"""Some calls of each row of the table. A name is a method, and then any word for its case."""
CELLS = {name: cells for calls, cells in zip(CALLS, TABLE, strict=True) for name in calls}
FUNCTIONS = {name: call for calls in CALLS for name, call in calls.items()}


def test_one_fault_makes_only_the_calls_uncertain_that_the_table_names():
    methods = {name.split()[0] for name in CELLS}
    rows = [row for row in (*PLAIN_ROWS, *TYPED_ROWS) if row.method in methods]
    assert {row.method for row in rows} == methods
    assert {row.method for row in rows if row.may_be_uncertain} == {
        name for name, (one_fault, _, _) in CELLS.items() if "Uncertain" in one_fault
    }


def prepared_keys(db, prefix):
    """Return a key with the replicas of "k" for each call, and store the data that it needs."""
    topology = db.topology

    def replicas(key):
        partition = partition_of(token("default", key.encode()), topology.partition_bits)
        return set(topology.walks[partition][:3])

    candidates = (f"{prefix}{number}" for number in count())
    suitable = (key for key in candidates if replicas(key) == replicas("k"))
    keys = dict(zip(FUNCTIONS, suitable, strict=False))
    for name, key in keys.items():
        if name != "Client.next_number":
            SETUPS[name.split(".")[0]](db, key)
    return keys


def succeeding(url, keys):
    """Make all calls at once, and return the names of those that succeed."""

    def succeeds(name):
        try:
            FUNCTIONS[name](db, keys[name])
        except (Timeout, Unavailable, Uncertain):
            return False
        return True

    with Client(url, timeout=8) as db, ThreadPoolExecutor(len(keys)) as threads:
        return {name for name, ok in zip(keys, threads.map(succeeds, keys), strict=True) if ok}


def promised(column, *beginnings):
    return {name for name, cells in CELLS.items() if cells[column].startswith(beginnings)}


@pytest.mark.long
def test_a_network_partition_and_two_dead_nodes_leave_the_calls_that_the_table_names():
    with Cluster(5) as cluster, cluster.client(timeout=30) as db:
        db.next_number("first")  # As the page says, the first one needs most of the nodes.
        two = cluster.replicas_of("k")[:2]
        others = [name for name in cluster.ids if name not in two]
        keys = [prepared_keys(db, prefix) for prefix in "abc"]
        db.wait_converged()

        majority, minority = cluster.route("majority"), cluster.route("minority")
        cluster.partition([two, others])
        majority.reach(*two)
        minority.reach(*others)
        assert succeeding(minority.url, keys[0]) == promised(2, "Both sides")
        assert succeeding(majority.url, keys[1]) == promised(2, "Both sides", "Majority side")

        cluster.kill(*two)
        assert succeeding(minority.url, keys[2]) == promised(1, "Succeeds")
