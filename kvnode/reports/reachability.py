"""Finds the running nodes that cannot reach each other, for `kvnode status` and the web UI.

A node that responds to an operator may still be cut off from its peers, in either direction.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from kvnode.reports import ailments
from kvproto import kv_pb2
from kvproto.text.formatting import FEW, listed

UNREACHABLE = "its peers cannot reach it"
REACHES_NOBODY = "it cannot reach any other node"
AVOIDED = "its peers avoid it, because its disk keeps stalling"


def isolated(statuses: Sequence[kv_pb2.Status]) -> dict[str, str]:
    """Return the nodes that report "up" but are cut off, each with one of the reasons above.

    One peer's report does not make a node unreachable, because that peer may be the one that is
    cut off. Likewise, one suspected peer may merely be slow.
    """
    reported: dict[str, list[str]] = {}
    for status in statuses:
        for peer in status.peers:
            reported.setdefault(peer.node, []).append(peer.state)
    serving, found = _serving(statuses), {}
    stalling = ailments.with_stalling_disk(statuses)
    for status in (each for each in statuses if each.state == "up"):
        theirs = reported.get(status.node, [])
        own = [peer.state for peer in status.peers if peer.node in serving]
        reaches_one = any(peer.state == "up" for peer in status.peers)
        if len(theirs) > 1 and set(theirs) == {"down"}:
            found[status.node] = AVOIDED if status.node in stalling else UNREACHABLE
        elif not reaches_one and (len(own) > 1 or own == ["down"]):
            found[status.node] = REACHES_NOBODY
    return found


def broken_links(statuses: Sequence[kv_pb2.Status]) -> Iterator[str]:
    """Describe each node that cannot reach some running nodes of its region.

    Isolated nodes and those with a stalling disk are left out, and kvnode.reports.region_links
    covers the links between regions.
    """
    serving = _serving(statuses)
    for node in isolated(statuses):
        del serving[node]
    stalling = ailments.with_stalling_disk(statuses)
    for status in serving.values():
        peers = [peer for peer in status.peers if peer.node not in stalling]
        down = [serving.get(peer.node) for peer in peers if peer.state == "down"]
        if names := [each.node for each in down if each and each.region == status.region]:
            yield f"{status.node} cannot reach {listed(names, FEW)}"


def _serving(statuses: Sequence[kv_pb2.Status]) -> dict[str, kv_pb2.Status]:
    return {each.node: each for each in statuses if each.state in ("up", "unproven")}
