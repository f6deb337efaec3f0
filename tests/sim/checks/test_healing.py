"""The checks on the two final reads of each key in a healed cluster, and the wait after them."""

from __future__ import annotations

import struct
from contextlib import nullcontext
from typing import Any, cast

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import encode_key
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.settings import Limits
from tests.sim.checks import healing
from tests.sim.checks.healing import end_well, read_in_full
from tests.sim.checks.history import FAILED, OK, Read
from tests.sim.checks.invariants import awaits_node_clock
from tests.sim.checks.staged import World, raise_floors
from tests.sim.checks.story import Broken
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

pytestmark = pytest.mark.slow

NAME = encode_key("default", b"k")


class FakeReader:
    """A fake client that always returns the same read result."""

    def __init__(
        self, value: bytes | None, *, outcome: str = OK, repaired: tuple[int, ...] = ()
    ) -> None:
        self.read = Read(NAME, 0, outcome, value, repaired=repaired)

    def get(self, key: bytes, **how: Any) -> Read:
        """Read a key."""
        return self.read


@pytest.mark.parametrize(
    ("first", "second", "name"),
    [
        (FakeReader(b"a"), FakeReader(b"b"), "7-full-reads-agree"),
        (FakeReader(b"a"), FakeReader(None, outcome=FAILED), "8-healed-serves"),
        (FakeReader(b"a"), FakeReader(b"a", repaired=(2,)), "8-no-repairs-left"),
    ],
)
def test_final_reads_that_differ_fail_or_repair_are_a_violation(
    first: FakeReader, second: FakeReader, name: str, seed: int
) -> None:
    readers = cast("list[Client]", [first, second])

    with pytest.raises(Broken) as found:
        read_in_full(Cluster(seed), readers, "default", b"k")

    assert found.value.invariant == name
    assert "story of b'k'" in str(found.value)


def test_a_value_may_expire_between_two_full_reads(seed: int) -> None:
    cluster = Cluster(seed)
    assert Client(cluster, 0).put(b"k", b"v", ttl_ms=500).outcome == OK

    class Later(FakeReader):
        def get(self, key: bytes, **how: Any) -> Read:
            cluster.run(1_000_000)
            return self.read

    read_in_full(cluster, cast("list[Client]", [FakeReader(b"v"), Later(None)]), "default", b"k")


def test_final_read_that_discovers_damage_is_retried_after_the_repair(seed: int) -> None:
    cluster, outcomes = Cluster(seed), [OK, FAILED]
    incarnation = cluster.hosts[1].incarnation
    assert incarnation is not None

    class Finding(FakeReader):
        def get(self, key: bytes, **how: Any) -> Read:
            incarnation.integrity.recovered += outcomes[-1] == FAILED
            return Read(NAME, 0, outcomes.pop(), b"a")

    read_in_full(cluster, cast("list[Client]", [Finding(b"a"), FakeReader(b"a")]), "default", b"k")
    assert not outcomes


def test_final_read_is_retried_while_earlier_damage_is_being_repaired(seed: int) -> None:
    cluster, outcomes = Cluster(seed), [OK, FAILED]
    host = cluster.hosts[cluster.owners(NAME)[0]]
    assert host.incarnation is not None
    host.incarnation.integrity.on_found([NAME], ())
    host.wake()

    class Waiting(FakeReader):
        def get(self, key: bytes, **how: Any) -> Read:
            return Read(NAME, 0, outcomes.pop(), b"a")

    read_in_full(cluster, cast("list[Client]", [Waiting(b"a"), FakeReader(b"a")]), "default", b"k")
    assert not outcomes
    assert host.incarnation.integrity.recovered == 1


def test_first_of_the_two_final_reads_may_repair(seed: int) -> None:
    readers = cast("list[Client]", [FakeReader(b"a", repaired=(2,)), FakeReader(b"a")])
    read_in_full(Cluster(seed), readers, "default", b"k")


@pytest.mark.parametrize("overlaps", [True, False])
def test_nodes_must_be_idle_and_equal_at_one_instant(overlaps, seed, monkeypatch):
    """The nodes are idle, and the replicas equal, in every other second."""
    cluster = Cluster(seed)

    def in_turn(phase):
        return lambda world, *_: "not yet" if world.now_us // 1_000_000 % 2 == phase else ""

    monkeypatch.setattr(healing, "busy", in_turn(0))
    monkeypatch.setattr(healing, "describe_differences", in_turn(0 if overlaps else 1))
    monkeypatch.setattr(healing, "_timeout_us", lambda world: 5_000_000)
    with nullcontext() if overlaps else pytest.raises(Broken, match="8-nothing-waits"):
        end_well(cluster, [])


# ---- a node clock that is discarded during the final reads -----------------------------------


def cluster_with_a_reaped_delete_and_hidden_damage(seed: int) -> tuple[Cluster, int]:
    """Return a cluster, and the replica whose record of `k` is damaged without its knowledge.

    Another key of the same partition was deleted and reaped, so only node clocks have that delete.
    """
    cluster = Cluster(seed, limits=Limits(max_skew_ms=1_000, scrub_bytes_per_s=0))
    cluster.run(2_000_000)
    names = {encode_key("default", b"%d" % each): b"%d" % each for each in range(1_000)}
    name = next(each for each in names if cluster.partition_of(each) == cluster.partition_of(NAME))
    client, owners = Client(cluster, 0), cluster.owners(NAME)
    assert client.put(b"k", b"v", w=3).outcome == OK
    assert client.delete(names[name]).outcome == OK
    stores = [cluster.hosts[node].disk.spaces.families[Family.RECORDS] for node in owners]
    assert cluster.run(60_000_000, lambda: not any(name in store for store in stores))
    cluster.hosts[owners[0]].disk.garble(Family.RECORDS, NAME)
    return cluster, owners[0]


def test_final_check_waits_until_a_discarded_node_clock_is_restored(seed: int) -> None:
    cluster, damaged = cluster_with_a_reaped_delete_and_hidden_damage(seed)

    end_well(cluster, [("default", b"k")])

    incarnation = cluster.hosts[damaged].incarnation
    assert incarnation is not None
    assert incarnation.replica.node_clock.drops_of(cluster.partition_of(NAME))


def test_discarded_node_clock_that_is_never_restored_is_a_violation(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, damaged = cluster_with_a_reaped_delete_and_hidden_damage(seed)
    monkeypatch.setattr(NodeClock, "raise_to", lambda *args, **more: None)
    monkeypatch.setattr(healing, "_timeout_us", lambda world: 20_000_000)

    with pytest.raises(
        Broken, match=rf"a delete was acknowledged, .* nodes \[{damaged}\]"
    ) as found:
        end_well(cluster, [("default", b"k")])

    assert found.value.invariant == "1-acknowledged-kept"


@pytest.mark.parametrize(
    ("discarded", "peers_have_it", "waits"),
    [(2, True, True), (1, True, False), (0, True, False), (2, False, False)],
    ids=["discarded", "only-earlier-dots-discarded", "nothing-discarded", "no-peer-has-it"],
)
def test_final_check_waits_only_for_a_dot_that_was_discarded_and_that_a_peer_has(
    seed: int, discarded: int, peers_have_it: bool, waits: bool
) -> None:
    world = World(seed)
    node, partition = world.owners[0], world.cluster.partition_of(NAME)
    world.writes("a2", deletes=True)
    for owner in world.owners:
        batch = WriteBatch()
        batch.delete(Family.RECORDS, NAME)
        world.cluster.hosts[owner].disk.write(batch)
    raise_floors(world, "a2", at=world.owners[1:] if peers_have_it else ())
    if discarded:
        entry = struct.pack(">IQ", partition, 1)
        world.stores(node, (Family.FLOORS, entry, struct.pack("<BQ", 1, discarded)))
        world.cluster.hosts[node].incarnation.replica.node_clock.drop(partition)
        world.stores(node, (Family.FLOORS, entry, None))

    assert awaits_node_clock(world.cluster) is waits
