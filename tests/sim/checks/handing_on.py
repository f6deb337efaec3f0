"""Checks that rebalancing without concurrent writes does not change any read's result.

At the end of some plans a node is drained, to check one invariant:

- 7-a-transfer-decides-nothing: a read of each key from all replicas returns the same value before
  and after.

Sibling lists are not compared, because conflict resolution may shorten them. Keys with a TTL are
skipped, because expiry changes their result anyway.
"""

from __future__ import annotations

from collections.abc import Collection

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.membership import SetNode
from kvnode.core.ring.topology import Resolve
from tests.sim.checks.healing import end_well, read_from_all, wait_until
from tests.sim.checks.history import OK
from tests.sim.checks.invariants import misplaced, states_of
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.keys import storage_key

_READER = 95
_CONTESTED = b"contested"
_WRITE_US = 300_000

Named = tuple[str, bytes]
"""A keyspace and a key."""


def drain_a_voter(world: Cluster, keys: Collection[Named]) -> None:
    """Create a conflict in a healed cluster, and drain one of its replicas if a node is spare."""
    topology, chance = world.topology, world.chance("drained")
    if sum(member.owns for member in topology.members) <= topology.replicas:
        return
    keyspace = next((k for k in world.keyspaces if k.resolve is Resolve.MAJORITY), world.keyspace)
    contested = keyspace.name, _CONTESTED
    owners = world.owners(storage_key(*contested))
    _contest(world, contested, *chance.sample(owners, 2))
    check_drain(world, chance.choice(owners), [*keys, contested])
    end_well(world, ())


def _contest(world: Cluster, key: Named, first: NodeNumber, apart: NodeNumber) -> None:
    """Write one value to all replicas but `apart`, and a newer one to `apart`.

    The older value then wins by the narrowest possible majority.
    """
    keyspace, name = key
    writers = {node: Client(world, _READER + at) for at, node in enumerate((first, apart), 1)}
    nothing = read_from_all(world, writers[first], *key)
    world.isolate(apart)
    for node, writer in writers.items():
        for other in world.hosts.keys() - {node}:
            writer.cut(other)
        how = {"keyspace": keyspace, "at": node, "context": nothing, "timeout_us": _WRITE_US}
        writer.put(name, b"of node %d" % node, **how)
    world.heal()
    end_well(world, ())


def check_drain(world: Cluster, leaving: NodeNumber, keys: Collection[Named]) -> None:
    """Drain a node of a healthy cluster, and check that no key's value changes."""
    reader = Client(world, _READER)
    lasting = [key for key in keys if not _may_expire(world, storage_key(*key))]
    before = {key: _value(world, reader, key) for key in lasting}
    world.change(leaving, b"drained %d" % world.now_us, SetNode(f"n{leaving}", weight=0))

    def describe_held() -> str:
        held = world.topology.partitions_of(leaving)
        return f"node {leaving} owns partitions {held}" if held else misplaced(world)

    wait_until(world, describe_held, "10-only-owners-hold")
    for key, was in before.items():
        if (value := _value(world, reader, key)) != was:
            message = f"{was!r} is read, then {value!r}, and only its copies have moved"
            world.fail(storage_key(*key), message, name="7-a-transfer-decides-nothing")


def _may_expire(world: Cluster, name: StorageKey) -> bool:
    return any(one.expires_ms for _, state in states_of(world, name) for one in state.versions)


def _value(world: Cluster, reader: Client, key: Named) -> bytes | None:
    read = read_from_all(world, reader, *key)
    if read.outcome != OK:
        world.fail(storage_key(*key), "a healed cluster gives no answer", name="8-healed-serves")
    return read.value
