"""`kvnode status --check` and `--can-stop`: fail unless every partition has its quorums."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from kvnode.cli.errors import CommandError, UsageError, nearest
from kvnode.core.ring.availability import LostQuorums, lost_quorums
from kvnode.core.ring.topology import Topology
from kvnode.reports import ailments
from kvproto import kv_pb2
from kvproto.text.formatting import FEW, count, listed


def require_quorums(
    topology: Topology, statuses: Sequence[kv_pb2.Status], stopping: Sequence[str]
) -> str:
    """Check that every partition has its quorums, and return a line that says so.

    Args:
        topology: The cluster's topology.
        statuses: The statuses of the nodes that have responded.
        stopping: The nodes that are about to stop. Only nodes that are ready can replace them.

    Raises:
        CommandError: A partition lacks a quorum.
        UsageError: A node in `stopping` is not a member.
    """
    numbers: dict[str, int] = {member.id: member.number for member in topology.members}
    for name in stopping:
        if name not in numbers:
            raise UsageError(f"the cluster has no node {name!r}{nearest(name, numbers)}")
    by_id = {each.node: each for each in statuses if each.node in numbers}
    counted = {
        numbers[name]: each
        for name, each in by_id.items()
        if not (name in stopping or each.why or (stopping and each.why_not_ready))
    }
    links = {
        number: [numbers.get(peer.node, 0) for peer in each.peers if peer.state != "down"]
        for number, each in counted.items()
    }
    unproven = {number: each.unproven for number, each in counted.items()}
    full = {number for number, each in counted.items() if _is_full(each)}
    if not (lost := lost_quorums(topology, links, unproven, full)):
        if stopping:
            return f"every partition keeps its quorums without {listed(stopping)}"
        return "every partition has its quorums"
    total = count(topology.partitions, "partition")
    where = listed([f"{each.partitions:,} of {total} of {each.keyspace}" for each in lost], FEW)
    verdict = f"stopping {listed(stopping)} would leave no quorum" if stopping else "no quorum"
    causes = [*_causes(topology, lost, by_id, stopping)]
    if stopping and not causes:
        causes = ["the other replicas are healthy but too few, so waiting does not help"]
    raise CommandError("; ".join((f"{verdict} in {where}", *causes)))


def _is_full(status: kv_pb2.Status) -> bool:
    return any(each.kind == ailments.FULL_DISK for each in status.ailments)


def _causes(
    topology: Topology,
    lost: Sequence[LostQuorums],
    statuses: dict[str, kv_pb2.Status],
    stopping: Sequence[str],
) -> Iterator[str]:
    """Describe what is wrong with the remaining replicas of the affected partitions."""
    affected = frozenset[int]().union(*(each.replicas for each in lost))
    names = [x.id for x in topology.members if x.number in affected and x.id not in stopping]
    if absent := [name for name in names if name not in statuses]:
        yield f"no response from {listed(absent, FEW)}"
    for status in (statuses[name] for name in names if name in statuses):
        down = [peer.node for peer in status.peers if peer.state == "down"]
        if why := status.why or status.why_not_ready:
            yield f"{status.node} is not ready ({why})"
        elif _is_full(status):
            yield f"{status.node} has no space for writes"
        elif status.unproven_partitions:
            yield f"{status.node} is catching up"
        elif cut_off := [name for name in down if name in statuses]:
            yield f"{status.node} cannot reach {listed(cut_off, FEW)}"
