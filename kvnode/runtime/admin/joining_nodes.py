"""Checks a joining node before the topology change that adds it is proposed.

The change is rejected if the node does not respond, has another id, belongs to another cluster or
already has data.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.membership import address_reuse_advice
from kvnode.core.ring.topology import Topology
from kvproto import kv_pb2
from kvproto.status import Code, StreamEnded
from kvproto.stream import call_unary
from kvproto.tls import TLS

_ANSWER_S = 2.0
_UNPROVEN = (Code.UNAUTHENTICATED, Code.FAILED_PRECONDITION)
"""The gRPC status codes that mean that one of two nodes rejected the other's certificate."""


async def meet(
    address: str, node: str, topology: Topology, *, tls: TLS | None = None
) -> MemberStatus:
    """Fetch and check the status of a joining node.

    Raises:
        ValueError: The node cannot join. The message is for the operator.
    """
    shown = None if tls is None else tls.of_node(node)
    try:
        data = await call_unary(
            address, "/kvnode.v1.Cluster/GetStatus", b"", timeout_s=_ANSWER_S, tls=shown
        )
        status = kv_pb2.Status.FromString(data)
    except (StreamEnded, DecodeError) as exc:
        known = topology.member(node)
        if known is not None and known.address == address:
            return MemberStatus(
                0
            )  # An existing member that is down. The topology change decides whether it may rejoin.
        if isinstance(exc, StreamEnded) and exc.status.code in _UNPROVEN:
            raise ValueError(f"{node} at {address}: {exc}") from exc
        owner = next((each.id for each in topology.members if each.address == address), None)
        if known is None and owner is not None:
            raise ValueError(
                f"{address} is already the address of {owner}. {address_reuse_advice(owner)}"
            ) from exc
        way = f"start it there with kvnode serve --node {node} --join HOST:PORT"
        raise ValueError(f"{node} does not answer at {address}: {way}") from exc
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
    return MemberStatus(status.epoch, bytes=status.bytes, free_bytes=status.free_bytes)
