"""Clusters with several groups change under load while a node dies. No operation fails, and no
write is lost. `python -m tests.soak groups` runs these tests.
"""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

import kvclient
from kvclient.testing import Cluster
from kvnode.core.ring.assignment.components import connected
from tests.support.processes.nodes import until, wait_for_topology
from tests.support.scale import is_soak
from tests.support.workloads.unique_keys import writing_unique_keys

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not is_soak(), reason="runs only with KVNODE_SOAK=1"),
]

PATIENCE_S = 60
CHANGE_S = 600
PASSWORD = "a password"
VALUES = {f"key {number}": b"%d" % number for number in range(2_000)}


def group_sizes(topology, region="default"):
    numbers = {member.number for member in topology.members if member.region == region}
    return sorted(map(len, connected(topology.walks, numbers)))


def change_and_kill(cluster, db, change, victim):
    """Make a change, and keep a node dead from the start of the move until it has missed writes."""
    with ThreadPoolExecutor(1) as pool:
        changing = pool.submit(cluster.change, change, CHANGE_S)
        until(lambda: changing.done() or not db.transfers().is_over, what="the start of the move")
        cluster.kill(victim)
        missed = {f"missed {change} {number}": b"v" for number in range(500)}
        try:
            db.put_many(missed)
        finally:
            cluster.start(victim)
        changing.result()
    db.wait_converged(timeout=CHANGE_S)
    assert db.get_many(missed) == [*missed.values()]


@pytest.mark.parametrize(
    ("before", "after"), [("aaabbb", "aabbcc"), ("abcabca", "aaabbcc")], ids=["six", "seven"]
)
def test_replicas_end_on_different_racks_after_the_racks_change(before, after):
    settings = "[keyspace.pairs]\nn = 2\nr = 1\nw = 2\n"
    with (
        Cluster(len(before), settings=settings, links=False) as cluster,
        cluster.client(timeout=PATIENCE_S) as db,
    ):
        keyspaces = {3: db, 2: db.keyspace("pairs")}
        for keyspace in keyspaces.values():
            keyspace.put_many(VALUES)
        for racks, victim in ((before, "n2"), (after, "n4")):
            wanted = dict(zip(cluster.ids, racks, strict=True))
            change = " and ".join(f"set {name} --rack {rack}" for name, rack in wanted.items())
            with writing_unique_keys(db, racks), writing_unique_keys(keyspaces[2], racks):
                change_and_kill(cluster, db, change, victim)
            rack_of = {member.number: wanted[member.id] for member in db.topology.members}
            for n, keyspace in keyspaces.items():
                used = {len({rack_of[each] for each in walk[:n]}) for walk in db.topology.walks}
                assert used == {min(n, len({*racks}))}
                assert keyspace.get_many(VALUES, r=n) == [*VALUES.values()]


def test_two_regions_with_groups_and_users_grow_by_a_node():
    large = random.Random(0).randbytes(1 << 20)
    entries = {b"%05d" % number: b"v" for number in range(3_000)}
    with ExitStack() as stack:
        cluster = stack.enter_context(
            Cluster(regions={"eu": 6, "us": 3}, newcomers=1, is_secured=True, links=False)
        )
        admin = stack.enter_context(cluster.client(timeout=PATIENCE_S))
        admin.create_user("shop", password=PASSWORD, rights=["read", "write"])
        wait_for_topology(admin)
        assert group_sizes(admin.topology, "eu") == [3, 3]

        def connect(region):
            return cluster.client(region=region, user="shop", password=PASSWORD, timeout=PATIENCE_S)

        eu, us = (stack.enter_context(connect(region)) for region in ("eu", "us"))
        eu.put_many(VALUES, ttl=3_600)
        ttls = {key: eu.ttl(key) for key in [*VALUES][:200]}
        expired = dict.fromkeys((f"expired {number}" for number in range(200)), b"v")
        eu.put_many(expired, ttl=1)
        for number in range(4):
            eu.put(f"large {number}", large)
            eu.collection(f"collection {number}").put_many(entries)

        with writing_unique_keys(eu, "eu"), writing_unique_keys(us, "us"):
            change_and_kill(cluster, admin, "add n10 --region eu", "n2")

        assert group_sizes(admin.topology, "eu") == [3, 4]
        assert group_sizes(admin.topology, "us") == [3]
        until(lambda: not any(eu.get_many(expired)), what="the expiry")
        # With one old node of its group dead, the new node is needed for the local quorums.
        numbers = {member.number: member.id for member in admin.topology.members}
        walk = next(each for each in admin.topology.walks if "n10" in map(numbers.get, each))
        cluster.kill(next(numbers[each] for each in walk if numbers[each] in cluster.ids[:6]))
        for db in (eu, us):
            assert db.get_many(VALUES) == [*VALUES.values()]
            assert all(ttl - 900 < db.ttl(key) <= ttl for key, ttl in ttls.items())
            assert not any(db.get_many(expired))
            for number in range(4):
                assert db.get(f"large {number}") == large
                assert dict(db.collection(f"collection {number}").range()) == entries
        address = cluster.node("n10").address
        with kvclient.Client(address, region="eu", user="shop", password=PASSWORD) as db:
            assert db.get("key 1", timeout=PATIENCE_S) == b"1"
            with pytest.raises(kvclient.PermissionDenied):
                db.create_keyspace("other", timeout=PATIENCE_S)
