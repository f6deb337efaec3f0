"""Whether a node that is to join waits where it is said to be, and is the one that is meant.

Laws: nothing is changed for a node that does not answer, is of another cluster, or keeps data.
Tests: tests/unit/runtime/admin/test_joining_nodes.py.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.topology import Topology
from kvproto import kv_pb2
from kvproto.status import Code, StreamEnded
from kvproto.stream import ask
from kvproto.tls import TLS

_ANSWER_S = 2.0
_UNPROVEN = (Code.UNAUTHENTICATED, Code.FAILED_PRECONDITION)
"""How it ends where two nodes do not believe each other's certificates."""


async def meet(
    address: str, node: str, topology: Topology, *, tls: TLS | None = None
) -> MemberStatus:
    """Return how a newcomer stands. Raises: ValueError, in words for who wants it to join."""
    shown = None if tls is None else tls.of_node(node)
    try:
        data = await ask(
            address, "/kvnode.v1.Cluster/GetStatus", b"", timeout_s=_ANSWER_S, tls=shown
        )
        status = kv_pb2.Status.FromString(data)
    except (StreamEnded, DecodeError) as exc:
        known = topology.member(node)
        if known is not None and known.address == address:
            return MemberStatus(
                0
            )  # a member that is down: whether it may join again is not asked here
        if isinstance(exc, StreamEnded) and exc.status.code in _UNPROVEN:
            raise ValueError(f"{node} at {address}: {exc}") from exc
        way = f"start it there with kvnode serve --node {node} --join HOST:PORT"
        raise ValueError(f"{node} does not answer at {address}: {way}") from exc
    if status.node != node:
        raise ValueError(f"{status.node} answers at {address}, not {node}")
    if status.cluster_id != topology.cluster_id:
        cluster = f"another cluster, {status.cluster}" if status.cluster else "another cluster"
        raise ValueError(f"{node} at {address} is of {cluster}: it needs this one's cluster.key")
    if status.records and topology.member(node) is None:
        kept = f"{status.records:,} records"
        raise ValueError(f"{node} at {address} keeps {kept}: a node joins with an empty folder")
    return MemberStatus(status.epoch, bytes=status.bytes, free_bytes=status.free_bytes)
