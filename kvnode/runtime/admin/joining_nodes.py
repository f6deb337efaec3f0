"""Checks a joining node before the topology change that adds it is proposed.

The change is rejected if the node does not respond, has another id, belongs to another cluster,
already has data, or has another region in its own cluster.toml.
"""

from __future__ import annotations

import shlex
from typing import NamedTuple

from google.protobuf.message import DecodeError

from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.membership import AddNode, ReplaceNode, address_reuse_advice
from kvnode.core.ring.racks import rack_of_added, rack_of_successor
from kvnode.core.ring.region_layout import placed_regions
from kvnode.core.ring.topology import Topology
from kvproto import kv_pb2
from kvproto.transport.status import Code, StreamEnded
from kvproto.transport.stream import call_unary
from kvproto.transport.tls import TLS

_ANSWER_S = 2.0
_UNPROVEN = (Code.UNAUTHENTICATED, Code.FAILED_PRECONDITION)
"""The gRPC status codes that mean that one of two nodes rejected the other's certificate."""


class NotRunning(ValueError):
    """Nothing responds at the address of a joining node. That prevents a change, but not a plan."""


class JoiningNode(NamedTuple):
    """A node that may join."""

    status: MemberStatus | None
    """None if the node is not running yet."""
    warnings: tuple[str, ...] = ()
    """Sentences for the plan of the change."""


async def meet(
    change: AddNode | ReplaceNode, topology: Topology, *, tls: TLS | None = None
) -> JoiningNode:
    """Fetch and check the status of the node that a change adds.

    Raises:
        NotRunning: The node does not respond.
        ValueError: The node cannot join for another reason. The message is for the operator.
    """
    node, address = change.node if isinstance(change, AddNode) else change.by, change.address
    shown = None if tls is None else tls.of_node(node)
    try:
        data = await call_unary(
            address, "/kvnode.v1.Cluster/GetStatus", b"", timeout_s=_ANSWER_S, tls=shown
        )
        status = kv_pb2.Status.FromString(data)
    except (StreamEnded, DecodeError) as exc:
        known = topology.member(node)
        if known is not None and known.address == address:
            # An existing member that is down. The topology change decides whether it may rejoin.
            return JoiningNode(MemberStatus(0))
        if isinstance(exc, StreamEnded) and exc.status.code in _UNPROVEN:
            raise ValueError(f"{node} at {address}: {exc}") from exc
        owner = next((each.id for each in topology.members if each.address == address), None)
        if known is None and owner is not None:
            raise ValueError(
                f"{address} is already the address of {owner}. {address_reuse_advice(owner)}"
            ) from exc
        way = f"start it there with kvnode serve --node {node} --join HOST:PORT"
        raise NotRunning(f"{node} does not answer at {address}: {way}") from exc
    if status.node != node:
        raise ValueError(f"the node at {address} is {status.node}, not {node}")
    if status.cluster_id != topology.cluster_id:
        cluster = f"another cluster, {status.cluster}" if status.cluster else "another cluster"
        raise ValueError(
            f"{node} at {address} belongs to {cluster}: it needs this cluster's cluster.key"
        )
    if status.records and topology.member(node) is None:
        kept = f"{status.records:,} records"
        raise ValueError(
            f"{node} at {address} already has {kept}: a joining node needs an empty data directory"
        )
    is_new = topology.member(node) is None
    warnings = _check_place(node, status.configured, change, topology) if is_new else ()
    usage = MemberStatus(status.epoch, bytes=status.bytes, free_bytes=status.free_bytes)
    return JoiningNode(usage, warnings)


def _check_place(
    node: str, own: kv_pb2.Member, change: AddNode | ReplaceNode, topology: Topology
) -> tuple[str, ...]:
    """Compare the place that a change gives a node with the place in the node's cluster.toml.

    Returns:
        A warning if the racks differ. A rack can be corrected later.

    Raises:
        ValueError: The regions differ.
    """
    if isinstance(change, AddNode):
        first, *others = topology.regions or placed_regions(topology)
        region = change.region or ("" if others else first.name)
        rack = rack_of_added(change.address, change.rack, topology.members)
    elif old := topology.member(change.node):
        region = old.region
        rack = change.rack or rack_of_successor(old, change.address, topology.members)
    else:
        return ()  # The change itself is invalid.
    if own.region and region and own.region != region:
        raise ValueError(
            f'the cluster.toml of {node} has region = "{own.region}", but this change would put '
            f"it in region {region}, and a node's region never changes: add it to region "
            f"{own.region}, or correct that file and restart {node}"
        )
    if own.rack in ("", rack):
        return ()
    warning = (
        f'The cluster.toml of {node} has rack = "{own.rack}", but this change puts it in rack '
        f"{rack}. `kvnode set {node} --rack {shlex.quote(own.rack)}` moves it afterwards"
    )
    return (warning,)
