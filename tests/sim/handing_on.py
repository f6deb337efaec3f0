"""Copies that move while nobody writes.

What it decides: whether a transfer is a violation.

    7-a-transfer-decides-nothing  a full read of each key answers the same before and after

Law: nothing is written here. Source: docs/testing.md. Its tests are tests/sim/test_broken_moves.py
and tests/sim/test_run.py. Left out: whether nodes are well; settling, which may leave fewer
siblings; keys of which something is yet to expire, which changes answers by itself.
"""

from __future__ import annotations

from collections.abc import Collection

from kvnode.core.keys import StorageKey
from kvnode.core.messages import NodeNumber
from kvnode.core.ring.membership import SetNode
from tests.sim.client import Client
from tests.sim.cluster import Cluster
from tests.sim.healing import read_from_all, wait_until
from tests.sim.history import OK
from tests.sim.invariants import misplaced, states_of
from tests.sim.keys import storage_key

_READER = 95

Named = tuple[str, bytes]
"""A key, behind its keyspace."""


def can_spare(world: Cluster) -> list[NodeNumber]:
    """Return the members that have copies, for all of which others have a place."""
    topology = world.topology
    owning = [member.number for member in topology.members if member.owns]
    return [*filter(topology.partitions_of, owning)] if len(owning) > topology.replicas else []


def check_drain(world: Cluster, leaving: NodeNumber, keys: Collection[Named]) -> None:
    """Have all copies of a node go elsewhere, in a cluster that is well."""
    reader = Client(world, _READER)
    lasting = [key for key in keys if not _may_expire(world, storage_key(*key))]
    before = {key: _value(world, reader, key) for key in lasting}
    world.change(leaving, b"drained %d" % world.now_us, SetNode(f"n{leaving}", weight=0))

    def told_held() -> str:
        held = world.topology.partitions_of(leaving)
        return f"node {leaving} owns partitions {held}" if held else misplaced(world)

    wait_until(world, told_held, "10-only-owners-hold")
    for key, was in before.items():
        if (value := _value(world, reader, key)) != was:
            told = f"{was!r} is read, then {value!r}, and only its copies have moved"
            world.fail(storage_key(*key), told, name="7-a-transfer-decides-nothing")


def _may_expire(world: Cluster, name: StorageKey) -> bool:
    return any(one.expires_ms for _, state in states_of(world, name) for one in state.versions)


def _value(world: Cluster, reader: Client, key: Named) -> bytes | None:
    read = read_from_all(world, reader, *key)
    if read.outcome != OK:
        world.fail(storage_key(*key), "a healed cluster gives no answer", name="8-healed-serves")
    return read.value
