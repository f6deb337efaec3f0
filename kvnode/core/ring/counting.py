"""The conditions that regions add to the safety rules that count r or w replicas.

Any call may choose the level `local`, so a majority of one region may hold the only copies of a
write, or serve a read, in every keyspace. Each rule must therefore hold for the global quorum,
which its caller counts, and also within the affected regions. With one region, the functions here
add no condition.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from kvnode.core.ring.quorums import Quorum, region_quorums
from kvnode.core.ring.topology import Keyspace, Topology


def sources_to_catch_up(
    topology: Topology, keyspace: Keyspace, replicas: Sequence[int], number: int
) -> tuple[Quorum, ...]:
    """Return the proven replicas from which a node must recover the `local` writes.

    A node normally answers only for the writes of its own region. After a change of the level or of
    the regions, reads expect it to have those of every region.
    """
    own = None if keyspace.other else topology.region_of.get(number)
    sizes = {region.name: region.replicas for region in topology.regions}
    if 0 in sizes.values():
        # A region was lost, so a write may be on fewer than w replicas until all have compared.
        others = tuple(node for node in replicas if node != number)
        return (Quorum(others, len(others)),)
    return tuple(
        Quorum(quorum.nodes, sizes[region] - quorum.needed + 1)
        for region, quorum in region_quorums(topology, replicas).items()
        if own in (None, region)
    )


def holders_before_drop(
    topology: Topology, replicas: Sequence[int], number: int
) -> tuple[Quorum, ...]:
    """Return the replicas that must have a record before a node drops a copy that may have counted
    in a local quorum. If the node's region has no replicas any more, every region takes its place.
    """
    local = region_quorums(topology, replicas)
    own = topology.region_of.get(number, "")
    affected = [local[own]] if own in local else local.values()
    return tuple(Quorum(each.nodes, min(each.needed, len(each.nodes))) for each in affected)


def late_in_a_region(
    topology: Topology, old: Sequence[int], behind: Collection[int], *, kept: Collection[int] = ()
) -> tuple[int, ...]:
    """Return nodes of an old preference list that are `behind` and form a local quorum, or ().

    A region whose replicas are all `kept` in the new list is not affected.
    """
    for quorum in region_quorums(topology, old).values():
        late = tuple(node for node in quorum.nodes if node in behind)
        if len(late) >= quorum.needed and any(node not in kept for node in quorum.nodes):
            return late
    return ()
