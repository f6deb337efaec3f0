"""Decides which replicas a request waits for at each consistency level.

`quorums` is the only place that knows what the levels mean. With one region they are all the same.
A request must meet each of its `Quorums`, and a replica that is in several of them counts in all.

Invariants:
- A region's majority is counted from its declared replicas, so a vacancy never lowers it.
- A request at `each` also meets the quorums of every other level.
- A region that is joining or leaving has no quorum of its own. Its `local` requests run as `each`.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from typing import NamedTuple

from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import VACANT, Consistency, Keyspace, RegionState


class Quorum(NamedTuple):
    """Some replicas, and how many of them must respond."""

    nodes: tuple[int, ...]
    needed: int

    def count(self, nodes: Container[int]) -> int:
        """Return how many of this quorum's replicas are among `nodes`."""
        return sum(map(nodes.__contains__, self.nodes))


Quorums = tuple[Quorum, ...]


def lacking(all_of: Iterable[Quorum], nodes: Container[int]) -> int:
    """Return the largest number of replicas that any quorum needs in addition to `nodes`."""
    most = 0
    for quorum in all_of:
        most = max(most, quorum.needed - quorum.count(nodes))
    return most


def are_met(all_of: Iterable[Quorum], nodes: Container[int]) -> bool:
    """Return whether these nodes complete every quorum."""
    return not lacking(all_of, nodes)


def progress(all_of: Quorums, nodes: Container[int]) -> str:
    """Return a text such as "1 of 2" for the quorum that lacks the most replicas."""
    worst = max(all_of, key=lambda each: each.needed - each.count(nodes))
    return f"{min(worst.count(nodes), worst.needed)} of {worst.needed}"


def is_counted(all_of: Quorums, node: int) -> bool:
    """Return whether a replica counts in any quorum. A `local` write's remote replicas do not."""
    return any(node in each.nodes for each in all_of)


def by_need(all_of: Quorums, nodes: Iterable[int]) -> list[int]:
    """Return the nodes with those in front that count in every quorum.

    They get fallback nodes first, because there may be too few for all.
    """
    return sorted(nodes, key=lambda node: not all(node in each.nodes for each in all_of))


class Scope(NamedTuple):
    """A request's region and level, which no forward or retry changes."""

    region: str
    """A name, or the result of `on_behalf_of`."""
    level: Consistency | None = None
    """None stands for the keyspace's level, and follows a change of it."""
    needed: int = 0
    """An explicit r or w, which counts within the level's replicas, or 0 for the default."""

    @property
    def regions(self) -> list[str]:
        """The regions whose majorities a `local` request needs, beginning with its caller's."""
        return self.region.split(",", 1)


def on_behalf_of(caller: str, own: str) -> str:
    """Return the `Scope.region` of the requests that one region makes for a caller in another."""
    return f"{caller},{own}"


def majority(replicas: int) -> int:
    """Return the size of the smallest groups of replicas of which any two overlap."""
    return replicas // 2 + 1


def complete_r(topology: Topology, keyspace: Keyspace) -> int:
    """Return an r of at least a majority that overlaps the keyspace's w even if r + w <= n."""
    n = min(keyspace.n, len(topology.members))
    return min(n, max(keyspace.r, majority(n), n - keyspace.w + 1))


def quorums(
    topology: Topology, replicas: Sequence[int], scope: Scope, global_needed: int
) -> Quorums:
    """Return the quorums that a request must all meet among the replicas of a preference list.

    The first quorum includes the nodes of all others. `global_needed` is the keyspace's r or w,
    and the scope must name a level.
    """
    assert scope.level is not None
    nodes = tuple([node for node in replicas if node != VACANT])
    if scope.level is Consistency.GLOBAL or not topology.is_multi_region:
        return (Quorum(nodes, scope.needed or global_needed),)
    regional = region_quorums(topology, nodes)
    own = {name: topology.region(name) for name in scope.regions}
    are_joined = all(each and each.state is RegionState.JOINED for each in own.values())
    if scope.level is Consistency.LOCAL and are_joined:
        local = [
            Quorum(regional[name].nodes, scope.needed or regional[name].needed) for name in own
        ]
        if len(local) == 1:
            return (local[0],)
        both = tuple([node for node in nodes if topology.region_of.get(node) in own])
        return (Quorum(both, sum(each.needed for each in local)), *local)
    total = sum(each.needed for each in regional.values())
    return (Quorum(nodes, max(global_needed, total)), *regional.values())


def region_quorums(topology: Topology, replicas: Sequence[int]) -> dict[str, Quorum]:
    """Return the majority of each region that has positions in a preference list.

    Any of them may have acknowledged a write, as may the global quorum. With one region there is
    only the global quorum, and the result is empty.
    """
    found = {}
    for name, size, state in topology.regions if topology.is_multi_region else ():
        nodes = tuple([node for node in replicas if topology.region_of.get(node) == name])
        if nodes or state is RegionState.JOINED:
            found[name] = Quorum(nodes, majority(size))
    return found


def read_quorums(topology: Topology, partition: int, keyspace: Keyspace, scope: Scope) -> Quorums:
    """Return the quorums of a read. The first has all the replicas that the read may count."""
    scope = Scope(scope.region, scope.level or keyspace.consistency, min(scope.needed, keyspace.n))
    return quorums(topology, topology.owner_numbers[partition][: keyspace.n], scope, keyspace.r)


def write_quorums(topology: Topology, partition: int, keyspace: Keyspace, scope: Scope) -> Quorums:
    """Return the quorums of a write, beginning with those of the replicas that reads use.

    While the partition moves, or the keyspace's n, w or level changes, they include both the old
    and the new quorums.
    """
    region, level, w = scope.region, scope.level, min(scope.needed, keyspace.n)
    settings = [(keyspace.numbers, Scope(region, level or keyspace.consistency, w))]
    if (other := keyspace.other) is not None:
        other_level = level or other.consistency
        # An explicit w carries over only if it asks for less than the default of the same level.
        is_lower = w < keyspace.w and other_level is (level or keyspace.consistency)
        settings.append((other, Scope(region, other_level, min(w, other.w) if is_lower else 0)))
    transfer = topology.transfer(partition)
    lists = [topology.owner_numbers[partition], *([transfer.owners] if transfer else ())]
    return tuple(
        quorum
        for nodes in lists
        for numbers, each in settings
        for quorum in quorums(topology, nodes[: numbers.n], each, numbers.w)
    )
