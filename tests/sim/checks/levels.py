"""What each consistency level promises, stated without the store's own quorum function.

The other checks ask this module which replicas must have a write, and which writes a read must see.
With one region, every read must see every write. One invariant is checked here:

- 16-hints-stay-in-region: a fallback node stores hints only for replicas of its own region.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvnode.core.keys import StorageKey, keyspace_of
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.quorums import Scope
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import VACANT, RegionState
from tests.sim.checks.history import Level

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster

Need = tuple[tuple[NodeNumber, ...], int]
"""Some replicas, and how many of them are needed."""


def majorities(topology: Topology, row: Sequence[NodeNumber]) -> dict[str, Need]:
    """Return the majority of each region in a preference list, if there are several regions."""
    regions = {member.number: member.region for member in topology.members}
    return {
        region.name: (nodes, region.replicas // 2 + 1)
        for region in topology.regions
        if len(topology.regions) > 1
        and (nodes := tuple(node for node in row if regions.get(node) == region.name))
    }


class Levels:
    """The rules of the consistency levels for one cluster."""

    def __init__(self, world: Cluster) -> None:
        self.followed: dict[NodeNumber, int] = {}
        """The epoch that each node has applied last."""
        self.lost: dict[str, int] = {}
        """When each lost region was lost."""
        self._world = world
        self._used_locally: set[StorageKey] = set()

    def begin(self, key: StorageKey, name: str | None, region: str) -> Level:
        """Return the level of a call that begins now. Without a name, it is the keyspace's."""
        if name == "local":
            self._used_locally.add(key)
        epochs = (self.followed.get(node, 0) for node in self._world.hosts)
        return Level(name or ("" if region else "global"), region, min(epochs))

    def of(self, key: StorageKey, scope: Scope | None) -> Level:
        """Return the level of a request that a node receives now."""
        return self.begin(key, scope.level, scope.region) if scope else self.begin(key, None, "")

    def needs(self, topology: Topology, key: StorageKey, level: Level) -> list[Need]:
        """Return the quorums of a write in a topology with several regions."""
        partition, keyspace = self._world.partition_of(key), topology.stored(keyspace_of(key))
        transfer, found = topology.transfer(partition), []
        serving = [each.name for each in topology.regions if each.state is RegionState.JOINED]
        for row in (topology.owner_numbers[partition], *([transfer.owners] if transfer else ())):
            for n, _, w, default in filter(None, (keyspace.numbers, keyspace.other)):
                name, regional = level.name or default, majorities(topology, row[:n])
                if name == "global":
                    found.append((tuple(node for node in row[:n] if node != VACANT), w))
                elif name == "local" and level.region in serving:
                    found.append(regional.get(level.region, ((), 1)))
                else:
                    found += regional.values()
        return found

    def sees(self, key: StorageKey, read: Level, write: Level) -> bool:
        """Return whether a call at one level must see an earlier write at another."""
        if not self._world.born.regions:
            return True
        is_near = read.region == write.region != Level.MOVED
        reads, writes = self._names(key, read), self._names(key, write)
        if not (read.name or write.name) and (is_near or "local" not in reads):
            return True  # This holds across changes of the keyspace's level.
        return all(
            "each" in (one, other) or (one == other and (one == "global" or is_near))
            for one in reads
            for other in writes
        )

    def _names(self, key: StorageKey, level: Level) -> set[str]:
        """Return the levels at which a call may have run. One region behaves like `each`."""
        world = self._world
        return {
            (level.name or keyspace.consistency) if len(topology.regions) > 1 else "each"
            for topology in (world.born, *world.epochs.values())
            if level.first_epoch <= topology.epoch <= (level.last_epoch or topology.epoch)
            and (keyspace := topology.stored(keyspace_of(key)))
        }

    def is_local_quorum(self, key: StorageKey, level: Level, nodes: Sequence[NodeNumber]) -> bool:
        """Return whether a read may be `local`, and these replicas are a majority of its region."""
        return "local" in self._names(key, level) and any(
            len(near) >= needed and level.region in (region, Level.MOVED)
            for topology in (self._world.born, *self._world.epochs.values())
            for region, (near, needed) in majorities(topology, nodes).items()
        )

    def has_local_calls(self, key: StorageKey) -> bool:
        """Return whether any call on a key may have run at the level `local`."""
        return key in self._used_locally or "local" in self._names(key, Level())

    def may_be_lost(self, key: StorageKey, began_us: int, level: Level | None) -> bool:
        """Return whether a write may have been acknowledged only by a region that was then lost."""
        regions = [region for region, at_us in self.lost.items() if began_us <= at_us]
        if not regions or level is None:
            return bool(regions) and self.has_local_calls(key)
        return level.region in (*regions, Level.MOVED) and "local" in self._names(key, level)

    def near(self, key: StorageKey, node: NodeNumber) -> Need:
        """Return the majority of a node's region, which must have a copy that the node drops."""
        world = self._world
        regional = majorities(world.known_to(node), world.rows(key, node)[0])
        nodes, needed = regional.get(world.regions[node], ((), 0))
        return nodes, min(needed, len(nodes))

    def on_hint(self, node: NodeNumber, owner: NodeNumber, key: StorageKey) -> None:
        """Check a hint that a fallback node stores."""
        here, there = self._world.regions[node], self._world.regions[owner]
        if here != there:
            text = f"node {node} in {here} stores a hint for node {owner} in {there}"
            self._world.watch.fail("16-hints-stay-in-region", key, text)
