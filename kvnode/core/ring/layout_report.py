"""Describes a placement for operators: its groups, the failures that it survives, and its balance.

`kvnode ring`, plans and the web UI share these descriptions. Each function takes the preference
lists separately, so that a plan can describe the placement that it will lead to.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import chain, combinations
from math import comb
from typing import NamedTuple

from kvnode.core.ring.assignment.components import Group, connected
from kvnode.core.ring.assignment.ownership import shares
from kvnode.core.ring.quorums import Scope, quorums
from kvnode.core.ring.region_layout import placed_regions
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import PreferenceList
from kvproto.text.formatting import count

UNEVEN = 0.1
"""A plan warns if one node gets this much more for its weight than another."""
RACK_ADVICE = (
    "If rebalancing was paused or cancelled, run `kvnode transfers --resume`. Otherwise run "
    "`kvnode regroup`."
)


class FatalFailures(NamedTuple):
    """The smallest sets of nodes whose failure leaves some keys without a quorum of replicas."""

    size: int
    fatal: int
    """The number of such sets."""
    possible: int
    """The number of all sets of that size."""

    def __str__(self) -> str:
        if not self.size:
            return "Some keys have too few replicas for a quorum"
        nodes = count(self.size, "node")
        if self.fatal == self.possible:
            return f"Any failure of {nodes} stops a quorum"
        share = 100 * self.fatal / self.possible
        return (
            f"{self.fatal:,} of the {self.possible:,} possible failures of {nodes} "
            f"({share:.{0 if share >= 1 else 2}f}%) would stop a quorum"
        )


def fatal_failures(topology: Topology, lists: Sequence[PreferenceList]) -> FatalFailures:
    """Count the smallest failures that stop a read or write quorum of some keyspace."""
    regions = {member.region for member in topology.members}
    requests = {
        (each.n, max(each.r, each.w), Scope(region, each.consistency))
        for each in topology.keyspaces
        for region in regions
    }
    found = {
        (max(0, len(quorum.nodes) - quorum.needed + 1), frozenset(quorum.nodes))
        for n, needed, scope in requests
        for owners in {owners[:n] for owners in lists}
        for quorum in quorums(topology, owners, scope, needed)
    }
    least = min(size for size, _ in found)
    fatal = {
        failed
        for size, nodes in found
        if size == least
        for failed in combinations(sorted(nodes), least)
    }
    owners = {member.number for member in topology.members} & {*chain.from_iterable(lists)}
    return FatalFailures(least, len(fatal), comb(len(owners), least))


def default_groups(topology: Topology, lists: Sequence[PreferenceList]) -> list[Group]:
    """Return the default keyspace's groups, or none if no region has more than one."""
    default = topology.keyspace("default")
    lists = [owners[: default.n] for owners in lists] if default else lists
    regions = [
        connected(lists, {each.number for each in topology.members if each.region == name})
        for name in dict.fromkeys(member.region for member in topology.members)
    ]
    return [*chain.from_iterable(regions)] if max(map(len, regions)) > 1 else []


def crowded_racks(topology: Topology, lists: Sequence[PreferenceList]) -> str:
    """Describe the partitions whose replicas lie in fewer racks than they could, or return ""."""
    racks: dict[str, set[str]] = {}
    for member in topology.members:
        if member.owns:
            racks.setdefault(member.region, set()).add(member.rack)
    place = {member.number: (member.region, member.rack) for member in topology.members}

    def is_crowded(owners: PreferenceList) -> bool:
        places = [place[number] for number in owners if number in place]
        replicas = Counter(region for region, _ in places)
        used = Counter(region for region, _ in dict.fromkeys(places))
        return any(used[name] < min(replicas[name], len(racks.get(name, ()))) for name in replicas)

    lengths = sorted({keyspace.n for keyspace in topology.keyspaces})
    crowded = sum(
        partitions
        for owners, partitions in Counter(lists).items()
        if any(is_crowded(owners[:n]) for n in lengths)
    )
    total = count(len(lists), "partition")
    return f"The replicas of {crowded:,} of {total} use fewer racks than they could" * bool(crowded)


def stuck_in_racks(topology: Topology) -> str:
    """Like `crowded_racks`, but ignore the partitions that a running rebalancing will move."""
    lists = topology.owner_numbers if topology.is_paused else topology.target_lists()
    return crowded_racks(topology, lists)


def unevenness(topology: Topology, lists: Sequence[PreferenceList]) -> float:
    """Return by what fraction the fullest node of a region exceeds the emptiest.

    Each node is compared with its ideal share, so weights and racks count as no unevenness. The
    result is infinite if a node that should own partitions has none.
    """
    held, most = Counter(chain.from_iterable(lists)), 0.0
    for name, replicas, _ in placed_regions(topology):
        if members := [each for each in topology.members if each.region == name and each.owns]:
            ideal = shares(members, partitions=topology.partitions, replicas=replicas)
            ratios = [held[number] / share for number, share in ideal.items()]
            most = max(most, float(max(ratios) / min(ratios)) - 1 if min(ratios) else float("inf"))
    return most
